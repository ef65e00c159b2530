"""Checksums of the files of a user's own that have a part in a run."""

import hashlib
import linecache
import sys
import types

from ccl_jax import algorithms, losses
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import provenance
from experiments import extensions

METHOD = """
from ccl_jax import algorithms
algorithms.register("mine", summary="-", reference="-")(lambda: algorithms.create("dsgd"))
"""
LOSS = """
from ccl_jax import losses
losses.register("mine", summary="-", reference="-")(lambda own, heard, distance: 0.0)
"""


def test_what_is_ours_has_none():
    assert (
        provenance.extension_checksums(Config(topology="alternating:ring+star", lambda_m=0.1)) == {}
    )


def test_two_files_of_one_name(tmp_path, monkeypatch):
    monkeypatch.setattr(extensions, "LOADED", [])
    monkeypatch.delitem(sys.modules, "mine", raising=False)  # Other tests load files of this name.
    for module in (algorithms.base, losses.base):
        monkeypatch.setattr(module, "REGISTRY", dict(module.REGISTRY))
    for folder, text in (("a", METHOD), ("b", LOSS)):
        (tmp_path / folder).mkdir()
        file = tmp_path / folder / "mine.py"
        file.write_text(text)
        extensions.load(str(file))
    config = Config(algorithm="mine", feature_loss=("mine:1",))
    assert provenance.extension_checksums(config) == {
        f"{folder}/mine.py": hashlib.sha256(text.encode()).hexdigest()[:12]
        for folder, text in (("a", METHOD), ("b", LOSS))
    }
    alone = provenance.extension_checksums(config.replace(feature_loss=()))
    assert alone == {"mine.py": hashlib.sha256(METHOD.encode()).hexdigest()[:12]}


CELL = """
from ccl_jax import algorithms
@algorithms.register("mine", summary="-", reference="-")
def mine():
    return algorithms.create({method!r})
{rest}
"""


def test_a_method_of_a_notebook(monkeypatch):
    monkeypatch.setattr(algorithms.base, "REGISTRY", dict(algorithms.base.REGISTRY))
    notebook = types.ModuleType("notebook")  # As a kernel's, it has no file.
    monkeypatch.setitem(sys.modules, "notebook", notebook)

    def run_cell(number, **parts):
        text, name = CELL.format(**parts), f"<cell {number}>"
        monkeypatch.setitem(linecache.cache, name, (len(text), None, text.splitlines(True), name))
        exec(compile(text, name, "exec"), vars(notebook))
        return {"own_cells": provenance.cell_checksums(Config(algorithm="mine"))}

    first = run_cell(1, method="dsgd", rest="epochs = 1")
    again = run_cell(2, method="dsgd", rest="epochs = 2")
    other = run_cell(3, method="dsgdm", rest="epochs = 2")
    assert list(first["own_cells"]) == ["code of mine"]
    assert provenance.differences(first, again) == []
    (said,) = provenance.differences(first, other)
    assert said.startswith("code of mine ")
    # A run of an earlier version tells nothing of cells.
    assert provenance.differences({"own_code": {}}, {"own_code": {}} | other) == []
