"""experiments.site --task: the same task and flags as in a simulation, on each site's own file."""

import json
import shutil
import sys

import jax
import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.sites.driver import balancing
from ccl_jax.tasks import heart
from experiments import cli, export, predict, site, train
from tests.sites.test_heart_example import write_hospitals
from tests.support import real_sites

SIZES = {"a": 50, "b": 21, "c": 4}


class Net(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        features = nn.Dropout(0.2, deterministic=not train)(nn.tanh(nn.Dense(4)(x)))
        return features, nn.Dense(3)(features)


def read(data_dir, sum_over_sites):
    """The task has no test set, so the sites must also hold out the examples of the simulation."""
    files = {path.stem: np.load(path) for path in sorted(data_dir.glob("*.npz"))}
    x, y = (np.concatenate([file[key] for file in files.values()]) for key in "xy")
    clients = np.repeat(list(files), [len(file["y"]) for file in files.values()])
    count, total = sum_over_sites((len(x), x.sum(axis=0)))
    return ccl_jax.tasks.TaskData((x - total / count, y), train_clients=clients)


@pytest.fixture
def folder(tmp_path, registries, one_device, quick_redial):
    ccl_jax.tasks.register("shapes", model=Net(), metrics=["accuracy"])(read)
    rng = np.random.default_rng(0)
    for place in ("all", *SIZES):
        (tmp_path / "data" / place).mkdir(parents=True)
    for shift, (name, size) in enumerate(SIZES.items()):
        x = rng.normal(5 + shift, size=(size, 3))
        for place in ("all", name):
            np.savez(tmp_path / "data" / place / f"{name}.npz", x=x, y=x.argmax(axis=1))
    real_sites.write_site_file(tmp_path, SIZES)
    return tmp_path


def simulate(folder, *flags):
    argv = ["train", *flags, f"--data_dir={folder}/data/all", f"--workdir={folder}/simulation"]
    assert (
        cli.run_main(train.main, train.DEFAULTS, None, [*argv, "--devices=1", "--nofigures"]) == 0
    )
    return ccl_jax.load_run(folder / "simulation")


def site_flags(folder, name):
    own = [f"--name={name}", f"--data_dir={folder}/data/{name}", f"--workdir={folder}/{name}"]
    return [f"--sites={folder}/sites.toml", *own]


def at_sites(folder, *flags):
    flags = ["--noalone", *flags, "--trust_peers"]
    return real_sites.exit_codes_in_threads([[*flags, *site_flags(folder, x)] for x in SIZES])


def assert_close(found, wanted):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=2e-5), found, wanted)


METHODS = {
    "ccl": "--lambda_m=0.1 --lambda_d=0.1 --validation=0.3 --class_weights=balanced",
    "exact": "--algorithm=tree-all-reduce --hparam=optimizer=adam --lr=0.01 --steps_per_epoch=5",
    "fedavg": "--algorithm=fedavg --topology=star --local_steps=5 --hparam=weighting=samples "
    "--hparam=proximal=0.1 --hparam=optimizer=adam --lr=0.01",
    "diloco": "--algorithm=diloco --local_steps=5 --lr=0.01",
    "isolated": "--algorithm=isolated",
    "merge": "--algorithm=qg-dsgdm-n --final_merge --topology=chain --logit_adjustment=1",
}


@pytest.mark.slow_except("ccl", "exact")
@pytest.mark.parametrize("method", METHODS)
def test_sites_equal_the_simulation(method, folder):
    flags = ["--task=shapes", "--epochs=3", "--batch_size=8", "--seed=3", *METHODS[method].split()]
    simulation = simulate(folder, *flags)
    assert at_sites(folder, *flags) == [0, 0, 0]
    clients = json.loads((folder / "simulation/summary.json").read_text())["clients"]
    for agent, name in enumerate(SIZES):
        run = ccl_jax.load_run(folder / name)
        assert (run.site, run.step) == (agent, simulation.step)
        assert_close(run.consensus, simulation.consensus)
        assert_close(run.variables(0), simulation.variables(agent))
        assert run.row["test_examples"] == clients[name]["test_examples"]
        assert run.row["own_loss"] == pytest.approx(clients[name]["loss"], abs=1e-4)


@pytest.mark.slow
def test_a_slow_site_chooses_its_batch_size_and_keeps_it(folder, monkeypatch):
    def measure(step, *_):
        return balancing.Speed(4.0 if step._exchange.site == 1 else 1.0, 0.0, 8)

    monkeypatch.setattr(balancing, "measure", measure)
    flags = [
        "--task=shapes",
        "--batch_size=8",
        "--schedule=constant",
        "--algorithm=tree-all-reduce",
    ]
    assert at_sites(folder, *flags, "--epochs=1", "--site_batch_size=auto") == [0, 0, 0]
    assert at_sites(folder, *flags, "--epochs=2") == [0, 0, 0]
    records = [json.loads((folder / name / "site.json").read_text()) for name in SIZES]
    assert [record["site_batch_size"] for record in records] == [8, 2, 8]


def test_a_finished_site_predicts_exports_and_continues(folder, capsys):
    flags = [
        "--task=shapes",
        "--batch_size=8",
        "--schedule=constant",
        "--algorithm=tree-all-reduce",
    ]
    assert at_sites(folder, *flags, "--epochs=1") == [0, 0, 0]
    scores = json.loads((folder / "b/scores.json").read_text())
    capsys.readouterr()
    # Without the other sites, the task gets the stored sums.
    assert predict.main(["predict", f"--run={folder}/b"]) == 0
    assert f"{scores['consensus_loss']:#.4g}" in capsys.readouterr().out
    assert export.main(["export", f"--run={folder}/b", "--format=npz"]) == 0

    assert site.main(["site", *flags, "--epochs=1", "--lr=0.5", *site_flags(folder, "b")]) == 2
    assert ccl_jax.load_run(folder / "b").config.lr == 0.1
    resumed = [[f"--workdir={folder / name}", "--resume", "--epochs=2"] for name in SIZES]
    assert real_sites.exit_codes_in_threads(resumed) == [0, 0, 0]
    longer = simulate(folder, *flags, "--epochs=2")
    assert_close(ccl_jax.load_run(folder / "c").consensus, longer.consensus)

    # A restarted script repeats the first command.
    assert site.main(["site", *flags, "--epochs=1", *site_flags(folder, "b")]) == 0
    assert f"{scores['consensus_loss']:#.4g}" in capsys.readouterr().out
    repeated = ccl_jax.load_run(folder / "b")
    assert (repeated.step, repeated.config.epochs) == (longer.step, 2)
    assert_close(repeated.consensus, longer.consensus)


def test_a_site_caches_its_programs_before_it_builds_the_task(folder, capsys):
    def read_nothing(data_dir):
        raise ValueError(f"The cache is {jax.config.jax_compilation_cache_dir}.")

    ccl_jax.tasks.register("unread", model=Net())(read_nothing)
    flags = ["--task=unread", f"--compile_cache={folder}/cache", *site_flags(folder, "a")]
    assert real_sites.exit_codes_in_threads([flags]) == [2]
    assert f"The cache is {folder}/cache." in capsys.readouterr().err


def test_the_simulation_has_the_defaults_of_real_sites(folder):
    """With 32 examples per step at a, the last batches of b and c hold too few for the default."""
    for name, size in {"a": 100, "b": 25, "c": 25}.items():
        x = np.random.default_rng(ord(name)).normal(size=(size, 3))
        for place in ("all", name):
            np.savez(folder / "data" / place / f"{name}.npz", x=x, y=x.argmax(axis=1))
    flags, workdir = ["--task=shapes", "--nofigures"], f"--workdir={folder}/simulation"
    assert site.main(["site", *flags, "--epochs=1", f"--simulate={folder}/data/all", workdir]) == 0
    assert site.main(["site", workdir, "--resume", "--epochs=2"]) == 0
    simulation = ccl_jax.load_run(folder / "simulation")
    assert simulation.config.secure_sums and simulation.config.batch_size == 40

    assert at_sites(folder, *flags, "--epochs=2", "--check") == [0, 0, 0]
    assert not (folder / "a").exists()
    assert at_sites(folder, *flags, "--epochs=2") == [0, 0, 0]
    run = ccl_jax.load_run(folder / "a")
    assert (run.step, run.config.batch_size) == (simulation.step, 40)


@pytest.mark.slow
def test_early_stopping_keeps_the_best_model_and_the_test_examples(folder, capsys):
    """The labels are noise, so the validation loss soon rises."""

    def read_noise(data_dir):
        data = read(data_dir, lambda values: values)
        x = np.random.default_rng(len(data.train[1])).normal(size=(len(data.train[1]), 100))
        return ccl_jax.tasks.TaskData((x, data.train[1]), (x[:3] + 1, data.train[1][:3]))

    ccl_jax.tasks.register("noise", model=nn.Dense(3))(read_noise)
    flags = ["--task=noise", "--epochs=30", "--lr=0.3", "--early_stopping=2", "--validation=0.4"]
    assert at_sites(folder, *flags) == [0, 0, 0]
    lines = (folder / "a/validation.jsonl").read_text().splitlines()
    losses = {row["step"]: row["pooled"]["loss"] for row in map(json.loads, lines)}
    run = ccl_jax.load_run(folder / "a")
    assert run.step == min(losses, key=losses.get) < max(losses) < 30
    with np.load(folder / "a/best.npz") as best:
        np.testing.assert_array_equal(run.consensus["params"]["kernel"], best["params/kernel"])
    x, y = read_noise(folder / "data/a").test
    loss = -jax.nn.log_softmax(run.predict(x))[np.arange(3), y].mean()
    assert run.row["consensus_loss"] == pytest.approx(float(loss), rel=1e-4)

    # The site can add the comparison without the others, and a restart keeps it.
    resume = ["site", f"--workdir={folder}/a", "--resume", "--alone"]
    capsys.readouterr()
    assert site.main(resume) == 0
    first = capsys.readouterr()
    assert "3 held-out examples are too few to tell" in first.out and "Training alone" in first.err
    compared = json.loads((folder / "a/scores.json").read_text())["comparison"]["loss"]
    assert compared["together"] == pytest.approx(float(loss), rel=1e-4) and compared["low"] is None
    assert site.main(resume) == 0
    second = capsys.readouterr()
    assert second.out == first.out and "Training alone" not in second.err


def write_task(path, test_labels="y[:2]"):
    path.write_text(
        "import numpy as np, flax.linen as nn, ccl_jax\n"
        "@ccl_jax.tasks.register('own', model=nn.Dense(3))\n"
        "def read(data_dir):\n"
        "    x, y = np.load(next(data_dir.glob('*.npz'))).values()\n"
        f"    return ccl_jax.tasks.TaskData((x[2:], y[2:]), (x[:2], {test_labels}))\n"
    )
    return f"--extension={path}"


@pytest.mark.slow
def test_a_site_with_other_code_and_settings_is_refused(folder):
    usual, other = write_task(folder / "task.py"), write_task(folder / "copy.py", "2 - y[:2]")
    command = [sys.executable, "-m", "experiments.site", "--task=own", "--trust_peers"]
    with real_sites.Processes(folder) as sites:
        sites.run("c", [*command, other, "--final_merge", *site_flags(folder, "c")])
        for name in "ab":
            sites.run(name, [*command, usual, *site_flags(folder, name)])
        sites.wait_until(lambda: any("The sites differ" in sites.log(name) for name in SIZES))
    message = " ".join(" ".join(map(sites.log, SIZES)).split())
    assert "final_merge is" in message and "the code of the task is not the same" in message
    assert not list(folder.glob("*/site.json"))


@pytest.mark.slow
def test_a_refused_start_does_not_block_the_corrected_command(folder):
    flags = ["--task=shapes", "--epochs=1", "--algorithm=sgp"]
    assert at_sites(folder, *flags, "--min_sites=2") == [2, 2, 2]
    assert list(folder.glob("*/sum-*.json"))
    assert at_sites(folder, *flags, "--validation=0.3", "--class_weights=balanced") == [0, 0, 0]


def test_a_finished_site_refuses_other_test_examples(folder, capsys):
    def register(shift):
        def read_with_test(data_dir):
            x, y = read(data_dir, lambda values: values).train
            return ccl_jax.tasks.TaskData((x, y), (x + shift, y))

        ccl_jax.tasks.register("shifted", model=nn.Dense(3))(read_with_test)

    register(1)
    assert at_sites(folder, "--task=shifted", "--epochs=1") == [0, 0, 0]
    register(2)
    assert site.main(["site", "--task=shifted", "--epochs=1", *site_flags(folder, "a")]) == 2
    assert "examples have changed" in capsys.readouterr().err


def test_a_site_personalizes_like_the_simulation_and_without_the_others(folder, capsys):
    flags = ["--task=shapes", "--epochs=1", "--batch_size=8", "--lr=0.01", "--algorithm=qg-dsgdm-n"]
    simulate(folder, *flags, "--personalize")
    simulation = ccl_jax.load_run(folder / "simulation", personal=True)
    assert at_sites(folder, *flags) == [0, 0, 0]
    assert site.main(["site", *flags, "--personalize", *site_flags(folder, "a")]) == 0
    printed = capsys.readouterr()
    assert "personal model" in printed.out and "this is its result" not in printed.err
    scores = json.loads((folder / "a/scores.json").read_text())
    assert scores["personalization"]["fine_tuning"][0] > 0
    personal = ccl_jax.load_run(folder / "a", personal=True).variables()
    # Normalized steps magnify the rounding errors of the joint training.
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(x, y, atol=0.03), personal, simulation.variables(0)
    )
    assert predict.main(["predict", f"--run={folder}/a", "--agent=personal"]) == 0
    printed = capsys.readouterr()
    assert f"{scores['personal_loss']:#.4g}" in printed.out and "all agents" not in printed.err

    assert site.main(["site", *flags, *site_flags(folder, "a")]) == 0
    assert json.loads((folder / "a/scores.json").read_text()) == scores
    assert at_sites(folder, *flags, "--epochs=2") == [0, 0, 0]
    assert ccl_jax.load_run(folder / "a", personal=True).step == 2 * scores["step"]
    assert "personal_loss" not in json.loads((folder / "b/scores.json").read_text())


@pytest.mark.slow
def test_a_site_notes_that_its_model_has_memorized(folder, capsys):
    def read_noise(data_dir):
        data = read(data_dir, lambda values: values)
        x = np.random.default_rng(len(data.train[1])).normal(size=(len(data.train[1]), 300))
        return ccl_jax.tasks.TaskData((x, data.train[1]), train_clients=data.train_clients)

    ccl_jax.tasks.register("noise", model=nn.Dense(3))(read_noise)
    flags = ["--task=noise", "--epochs=15", "--algorithm=tree-all-reduce", "--lr=0.3"]
    assert at_sites(folder, *flags) == [0, 0, 0]
    assert site.main(["site", *flags, "--personalize", *site_flags(folder, "a")]) == 0
    assert capsys.readouterr().err.count("has memorized its training examples") == 1


def test_private_sites_have_secret_noise_and_name_the_sums(folder):
    flags = ["--task=shapes", "--epochs=1", "--dp_epsilon=3", "--algorithm=tree-all-reduce"]
    flags.append("--compression=int8")
    simulation = simulate(folder, *flags)
    assert at_sites(folder, *flags) == [0, 0, 0]
    runs = [ccl_jax.load_run(folder / name) for name in SIZES]
    assert not runs[0].privacy.private and not simulation.privacy.private
    reported = json.loads((runs[0].directory / "summary.json").read_text())["privacy"]
    assert reported["secret"] and not reported["private"]
    assert runs[0].step == simulation.step and runs[0].privacy.epsilon == 3
    assert "exact statistics from sum_over_sites" in runs[0].privacy.statement
    assert_close(runs[0].consensus, runs[2].consensus)


@pytest.mark.parametrize(
    "flag, message",
    [
        ("--agents=2", "each site trains one model"),
        ("--on_divergence=skip", "is not supported at real sites"),
        ("--model=resnet8", "applies only to image datasets"),
        ("--algorithm=nothing", "nothing"),
        ("--early_stopping=2 --dp_epsilon=3", "which differential privacy does not cover"),
    ],
)
def test_bad_flags_are_refused_before_any_site_is_contacted(flag, message, folder, capsys):
    assert site.main(["site", "--task=shapes", *flag.split(), *site_flags(folder, "a")]) == 2
    assert message in capsys.readouterr().err


def test_the_examples_of_another_site_are_refused(folder, capsys):
    shutil.copy(folder / "data/b/b.npz", folder / "data/a")
    ccl_jax.tasks.register("shapes", model=Net())(lambda path: read(path, lambda x: x))
    assert site.main(["site", "--task=shapes", *site_flags(folder, "a")]) == 2
    assert "include the client b, which is another site" in capsys.readouterr().err


def test_four_hospitals_survive_a_killed_site_and_equal_the_simulation(tmp_path):
    (tmp_path / "data/all").mkdir(parents=True)
    write_hospitals(tmp_path / "data/all")
    for name in heart.HOSPITALS:
        (tmp_path / "data" / name).mkdir()
        shutil.copy(tmp_path / f"data/all/processed.{name}.data", tmp_path / "data" / name)
    real_sites.write_site_file(tmp_path, heart.HOSPITALS)
    flags = ["--task=heart", "--epochs=100", "--lr=0.03", "--checkpoint_every=10"]
    # Sites add in another order. With the default momentum, 300 steps amplify that rounding to 1e-4.
    flags += ["--algorithm=qg-dsgdm-n", "--momentum=0.5"]

    def start(name):
        command = [sys.executable, "-m", "experiments.site", *flags, *site_flags(tmp_path, name)]
        sites.run(name, [*command, "--trust_peers", "--noalone"])

    with real_sites.Processes(tmp_path) as sites:
        for name in heart.HOSPITALS:
            start(name)
        sites.wait_until(lambda: any((tmp_path / "va/checkpoints").glob("[0-9]*")))
        sites.kill("va")
        assert not (tmp_path / "va/summary.json").exists()
        start("va")
        sites.wait()
    assert "Resuming" in sites.log("va") and "consensus model" in sites.log("va")
    simulation = simulate(tmp_path, *flags)
    for agent, name in enumerate(heart.HOSPITALS):
        assert_close(ccl_jax.load_run(tmp_path / name).variables(0), simulation.variables(agent))


@pytest.mark.slow
def test_sites_hold_frozen_weights_once_and_compare_them(folder, capsys):
    rng = np.random.default_rng(0)
    wide, narrow = (rng.normal(size=x).astype(np.float32) / 9 for x in [(3, 8192), (8192, 4)])
    params = {"head": np.zeros((4, 3), np.float32), "narrow": narrow}

    def register(name, wide):
        def model(params, x):
            return x @ wide @ params["narrow"] @ params["head"]

        trainable = {"head": True, "narrow": False}
        ccl_jax.tasks.register(name, model=model, params=params, trainable=trainable)(read)

    register("shapes", wide)
    flags = ["--task=shapes", "--epochs=1", "--batch_size=8", "--algorithm=dsgd", "--personalize"]
    simulation = simulate(folder, *flags)
    assert at_sites(folder, *flags, "--alone") == [0, 0, 0]
    run = ccl_jax.load_run(folder / "b", personal=True)
    assert_close(run.consensus, simulation.consensus)
    np.testing.assert_array_equal(run.variables(0)["params"]["narrow"], narrow)
    large = [x.name for x in (folder / "b").rglob("*") if x.stat().st_size > wide.nbytes / 2]
    assert large == ["frozen.npz"]

    register("shapes", -wide)
    with pytest.raises(ValueError, match="closes over have changed"):
        ccl_jax.load_run(folder / "b")
    assert at_sites(folder, *flags) == [2, 2, 2]
    assert "an array that it closes over, is not the same" in capsys.readouterr().err


def test_private_sites_release_their_statistics_once(folder):
    @ccl_jax.tasks.register("means", model=nn.Dense(3))
    def with_means(data_dir, mean_over_sites):
        data = dict(np.load(next(data_dir.glob("*.npz"))))
        examples = (data["x"] - mean_over_sites(data["x"], 0, 10), data["y"])
        return ccl_jax.tasks.TaskData(examples, examples)

    def train_privately(*more):
        flags = ["--task=means", "--dp_epsilon=3", "--epochs=1", "--class_weights=balanced", *more]
        own = [[*flags, "--noalone", *site_flags(folder, x)] for x in "ab"]
        return real_sites.exit_codes_in_threads(own)

    def stored(file):
        return [json.loads((folder / x / file).read_text()) for x in "ab"]

    real_sites.write_site_file(folder, "ab")  # Two sites cannot mask, and still need no consent.
    assert train_privately("--check") == [0, 0] and not list(folder.glob("*/statistics.json"))
    assert train_privately() == [0, 0]
    released = stored("statistics.json")
    noisy = np.sum([x["class counts"][1] for x in released], axis=0)
    np.testing.assert_allclose(stored("sum-classes.json")[0]["shared"]["sums"], [noisy])
    assert not np.isclose(noisy, noisy.round(), rtol=0, atol=1e-9).all()
    counts = np.sum([x["mean 1"][1][:3] for x in released], axis=0)
    np.testing.assert_allclose(stored("task.json")[1]["sums"][0][0], counts)
    stated = stored("summary.json")[0]["privacy"]
    # One Gaussian mechanism needs the multiplier 1.39 for this budget, of which these get 10%.
    assert stated["private"] and stated["statistics_noise"] == pytest.approx(4.4, abs=0.01)
    assert train_privately() == [0, 0] and stored("statistics.json") == released
