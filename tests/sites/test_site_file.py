"""Keys, the site file, and the flags that use them."""

import math
import stat
from pathlib import Path

import networkx as nx
import pytest

from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import identity, site_file
from ccl_jax.sites.driver import absences
from experiments import site, site_key
from experiments._support import connection_flags
from tests.support import real_sites


@pytest.fixture
def text(tmp_path, monkeypatch):
    """The site file of oslo, which only dials out, berlin and lyon, in the current folder."""
    monkeypatch.chdir(tmp_path)
    first, second = (f"--address={address}" for address in real_sites.free_addresses(2))
    for flags in (["--name=oslo"], ["--name=berlin", first], ["--name=lyon", second]):
        assert site_key.main(["site_key", *flags]) == 0
    text = "".join((tmp_path / f"{name}.toml").read_text() for name in ("oslo", "berlin", "lyon"))
    (tmp_path / "sites.toml").write_text(text)
    return text


def test_the_entries_of_all_sites_are_a_site_file_without_secrets(text, tmp_path):
    file = site_file.read(tmp_path / "sites.toml")
    assert [entry.name for entry in file.entries] == ["berlin", "lyon", "oslo"]
    assert file.entries[2].address is None and file.topology is None
    assert "PRIVATE" not in text
    assert stat.S_IMODE((tmp_path / "oslo.key").stat().st_mode) == 0o600
    assert identity.read_key(tmp_path / "oslo.key", "oslo", file.entries[2].certificate)


@pytest.mark.parametrize("name", ["अखिल भारतीय आयुर्विज्ञान संस्थान", "โรงพยาบาลศิริราช"])
def test_names_may_have_combining_marks(name, text, tmp_path):
    assert site_key.main(["site_key", f"--name={name}"]) == 0
    (tmp_path / "sites.toml").write_text(text + (tmp_path / f"{name}.toml").read_text())
    assert site_file.read(tmp_path / "sites.toml").number_of(name) == 3


@pytest.mark.parametrize(("days", "warns"), [(31, False), (29, True)])
def test_a_certificate_is_announced_30_days_before_it_expires(days, warns):
    warning = identity.expiry_warning("oslo", identity.create("oslo", days)[1])
    assert ("oslo expires on" in (warning or "")) == warns


def test_a_real_site_never_trains_another_model_than_the_default(
    text, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "empty"))
    assert site.main(["site", *BERLIN, "--data_dir=images"]) == 2
    assert "--model=hub:FOLDER" in capsys.readouterr().err


def test_a_key_is_never_overwritten(text, tmp_path, capsys):
    key = (tmp_path / "oslo.key").read_bytes()
    assert site_key.main(["site_key", "--name=oslo"]) == 2
    assert "oslo.key already exists" in capsys.readouterr().err
    assert (tmp_path / "oslo.key").read_bytes() == key


SAVED_AS = {
    "windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": lambda text: text.encode("utf-16"),
    "several marks": lambda text: text.replace("[[site]]", "\ufeff[[site]]").encode(),
    "no final line breaks": lambda text: text.replace('"""\n\n', '"""').encode(),
    "no-break spaces": lambda text: text.replace(" ", "\u00a0").encode(),
    "curly quotes": lambda text: text.replace('= "', "= \u201c").replace('"', "\u201d").encode(),
    "indented": lambda text: text.replace("\n", "\n    ").encode(),
}


@pytest.mark.parametrize("encode", SAVED_AS.values(), ids=SAVED_AS)
def test_the_file_is_read_as_people_save_it(encode, text, tmp_path):
    # The graph may also stand at the end, where TOML puts it into the last table.
    edges = 'edges = [["oslo", "berlin"], ["berlin", "lyon"]]\n'
    (tmp_path / "other.toml").write_bytes(encode(text + edges))
    file = site_file.read(tmp_path / "other.toml")
    assert file == (site_file.read(tmp_path / "sites.toml").entries, "edges:0-1,0-2")


BERLIN = ["--sites=sites.toml", "--name=berlin"]
MISTAKES = {
    "has no site named 'rome'": (str, ["--sites=sites.toml", "--name=rome"]),
    "--name is required": (str, ["--sites=sites.toml"]),
    "--name requires --sites": (str, ["--name=berlin"]),
    "cannot be read (No such file": (str, ["--sites=none.toml", "--name=berlin"]),
    "does not match the certificate of berlin": (str, [*BERLIN, "--key=lyon.key"]),
    "is not an unencrypted private key": (str, [*BERLIN, "--key=berlin.toml"]),
    "Unknown command line flag 'coordinator'": (str, [*BERLIN, "--coordinator=127.0.0.1:1"]),
    "--patience must be at least 0": (str, [*BERLIN, "--patience=-1"]),
    "--data_dir is required": (str, BERLIN),
    "is not a valid TOML file": (lambda text: text[:-30], BERLIN),
    "have the same name": (lambda text: text + text, BERLIN),
    "The key 'lr' is unknown": (lambda text: f"lr = 0.1\n{text}", BERLIN),
    "has the keys name, adress": (lambda text: text.replace("address", "adress"), BERLIN),
    "is not a valid address": (lambda text: text.replace("127.0.0.1:", "127.0.0.1 "), BERLIN),
    "contains a private key": (lambda text: text + Path("oslo.key").read_text(), BERLIN),
    "more than one topology": (lambda text: f'topology = "ring"\n{text}topology = "full"', BERLIN),
    "--check cannot be combined with --serve": (str, [*BERLIN, "--check", "--serve"]),
    "is damaged": (lambda text: text.replace("MII", "M"), BERLIN),
    "names the unknown site 'rome'": (lambda text: f'edges = [["oslo", "rome"]]\n{text}', BERLIN),
    "specifies the graph chain": (
        lambda text: f'topology = "chain"\n{text}',
        [*BERLIN, "--topology=star"],
    ),
    "connect": (lambda text: f'edges = [["oslo", "lyon"]]\n{text}', [*BERLIN, "--check"]),
    "lyon is unreachable at": (str, [*BERLIN, "--check", "--patience=0", "--trust_peers"]),
    "--trust_peers at every site": (str, [*BERLIN, "--check", "--patience=0"]),
    "dp_total_epsilon is -1.0": (str, [*BERLIN, "--dp_total_epsilon=-1"]),
    "sites.toml is not a ledger": (
        str,
        [*BERLIN, "--check", "--trust_peers", "--ledger=sites.toml"],
    ),
    "is not a regular file": (str, [*BERLIN, "--ledger=."]),
    "There is no ledger at": (str, [*BERLIN, "--show_ledger"]),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_explained_in_one_line(message, text, tmp_path, capsys):
    change, flags = MISTAKES[message]
    (tmp_path / "sites.toml").write_text(change(text))
    assert site.main(["site", "--model=resnet8", *flags]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (tmp_path / "runs").exists()


def test_the_check_passes_if_all_sites_run_it(text, capsys):
    common = ["--sites=sites.toml", "--model=resnet8", "--check", "--trust_peers"]
    real_sites.run_in_threads([[*common, f"--name={x}"] for x in ("berlin", "lyon", "oslo")])
    assert capsys.readouterr().out.count("All neighbours are reachable") == 3


def test_infinite_patience_is_saved(tmp_path):
    RunDirectory(tmp_path).write_json("site.json", {"flags": {"sites": "x", "patience": math.inf}})
    assert connection_flags.with_saved(tmp_path, {})["patience"] == math.inf


def test_absences_are_told_apart_from_broken_links():
    ring, history = nx.cycle_graph(5), []
    groups = [
        (0, ring),
        (10, nx.restricted_view(ring, [], [(0, 1)])),
        (11, nx.restricted_view(ring, [0], [])),
        (30, ring),
        (50, nx.restricted_view(ring, [4], [])),  # The next group returns to an earlier step.
        (39, nx.restricted_view(ring, [], [(2, 1)])),
        (42, ring),
        (89, nx.restricted_view(ring, [3], [])),
        (95, nx.restricted_view(ring, [3], [])),
    ]
    for step, members in groups:
        history = absences.continued(history, step, ring, members)
    assert [change["step"] for change in history] == [10, 11, 30, 39, 42, 89]
    summary = absences.report(history, {0: 0, 1: 2, 2: 0, 4: 0}, ring, "abcde", steps=100)
    assert summary == {
        "restored_models": {"b": 2},
        "complete": False,
        "absent_sites": {"a": [[12, 30]], "d": [[90, 100]]},
        "broken_links": {"a - b": [[11, 11]], "b - c": [[40, 42]]},
        "sites_without_result": ["d"],
    }
    assert "a was absent for 19 steps (12-30)." in absences.describe(summary | {"steps": 100})
