"""A slow site computes fewer examples, and the expected gradient stays the same."""

import itertools
import shutil

import grain
import jax
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.arrays._data import SiteData
from ccl_jax.sites.driver.step.stages import Staged
from experiments import site as site_command
from tests.sites.test_function import PROGRAMS, private
from tests.sites.test_real_sites import FINE_TUNED, with_network
from tests.support import array_sites, digits_of_sites, real_sites
from tests.support.array_sites import (
    BATCH_SIZE,
    RING,
    SHARDS,
    STEPS,
    Crash,
    X,
    Y,
    assert_close,
    at_all_sites,
    classifier,
    crash_at,
    train,
)

WEIGHTS = np.float32(np.where(Y, 8, 0.5) * (np.arange(60) % 7 > 0))


@pytest.fixture
def computed_lengths(monkeypatch):
    """The lengths of all batches that have entered a compiled step."""
    lengths, run = set(), Staged.run

    def record(self, *arguments):
        lengths.add(arguments[-1][0].shape[1])
        return run(self, *arguments)

    monkeypatch.setattr(Staged, "run", record)
    return lengths


@pytest.mark.parametrize("weighting", ["samples", "agents"])
@pytest.mark.parametrize("kind", ["none", "examples", "tokens"])
def test_the_expected_gradient_is_that_of_all_examples(kind, weighting):
    shards, draws = np.split(np.arange(220), [200, 217]), 1500
    random = np.random.default_rng(0)
    targets = np.float32(
        random.normal(size=(220, 2)) + np.repeat([0, 3, -5], [200, 17, 3])[:, None]
    )
    # Weights that depend on the targets reveal a biased choice of the subset.
    per_token = np.float32(np.exp(targets % 3) * (random.random((220, 2)) < 0.8))
    weights = {"none": None, "examples": per_token[:, 0], "tokens": per_token}[kind]
    targets = targets if kind == "tokens" else targets[:, 0]
    init, step = ccl_jax.make_train_step(
        lambda w, x: w[0] * x,
        RING,
        "tree-all-reduce",
        hyperparameters={"optimizer": optax.sgd(1.0), "weighting": weighting},
        loss_fn=optax.l2_loss,
    )
    inputs = np.ones_like(targets)
    state = init(np.zeros(1, np.float32), inputs[:1])
    update = jax.jit(lambda batch: step(state, batch)[0].params[0, 0])
    batches = ccl_jax.batches(
        inputs, targets, shards, 200, epochs=draws, weights=weights, site_batch_sizes=[2, 5, 4]
    )
    updates = np.array([update(batch) for batch in batches])

    # At 0, the negative gradient is the weighted mean of the targets.
    weights = inputs if weights is None else weights
    groups = shards if weighting == "agents" else [slice(None)]
    expected = np.mean([np.average(targets[x], weights=weights[x]) for x in groups])
    assert abs(updates.mean() - expected) < 4 * updates.std() / np.sqrt(draws) < 0.08


@pytest.mark.parametrize("weights", [None, WEIGHTS, np.exp(20 * X[:, 0])])
def test_every_subset_has_the_weight_of_its_whole_batch(weights):
    def batches(sizes):
        return ccl_jax.batches(
            np.arange(60), Y, SHARDS, 8, epochs=4, weights=weights, site_batch_sizes=sizes
        )

    for whole, part in zip(batches(None), batches([3, None, 1]), strict=True):
        np.testing.assert_allclose(part.mask.sum(axis=1), whole.mask.sum(axis=1), rtol=1e-6)
        assert not part.mask[0, 3:].any() and len(set(part.inputs[0])) == 3
        assert set(part.inputs[0]) < set(whole.inputs[0])
        np.testing.assert_array_equal(part.inputs[1], whole.inputs[1])


@pytest.mark.parametrize("source_has_weights", [False, True])
def test_a_source_yields_the_subsets_of_the_simulation(source_has_weights):
    reads = []

    def read(i):
        reads.append(i)
        return (X[i], Y[i], WEIGHTS[i])[: 2 + source_has_weights]

    source = grain.MapDataset.range(60).map(read)
    data = SiteData(source, None if source_has_weights else WEIGHTS, None, 10, 0, None, 0, 3)
    reads.clear()
    expected = ccl_jax.batches(
        X, Y, [range(60)], 10, epochs=2, weights=WEIGHTS, site_batch_sizes=[3]
    )
    np.testing.assert_equal(list(data.batches([60], 0, range(4, 12))), list(expected)[4:])
    assert len(reads) == 8 * (10 if source_has_weights else 3)


METHODS = {
    "exact": {},
    "ccl": {"algorithm": "qg-dsgdm-n", "lambda_m": 0.1, "lambda_d": 0.1},
    "push-sum": {"algorithm": "sgp"},
    "diloco": {"algorithm": "diloco", "local_steps": 2, "hyperparameters": {"optimizer": "sgd"}},
}


@pytest.mark.slow_except("exact")
@pytest.mark.parametrize("method", METHODS)
def test_real_sites_equal_the_loop_although_one_changes_its_size(method, folder, computed_lengths):
    step, state, _ = program = classifier(**METHODS[method])

    def run(site):
        if site == "a":
            with pytest.raises(Crash):
                train(program, folder, site, on_step=crash_at(6), checkpoint_every=6)
        size = {"a": 3, "b": 2}.get(site)
        return train(
            program, folder, site, site_batch_size=size, patience=np.inf, checkpoint_every=6
        )

    results = at_all_sites(run)
    for sizes, steps in (([8, 2, 8], (0, 6)), ([3, 2, 8], (6, STEPS))):
        batches = ccl_jax.batches(X, Y, SHARDS, BATCH_SIZE, epochs=STEPS, site_batch_sizes=sizes)
        for batch in itertools.islice(batches, *steps):
            state, _ = jax.jit(step)(state, batch)
    for result in results:
        assert_close(result.consensus[0], ccl_jax.consensus(state.params))
        assert result.summary["complete"] and not result.summary["restored_models"]
    assert computed_lengths == {2, 3, 8}
    assert "batch size changes from 8 to 3" in (folder / "a/site.log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nnx", "tokens", "compressed ccl"])
def test_other_programs_equal_the_loop(name, folder):
    step, state, (inputs, targets, *weights) = program = PROGRAMS[name]()
    sizes = {"a": 4, "b": 2, "c": None}
    results = at_all_sites(
        lambda site: train(program, folder, site, steps=5, site_batch_size=sizes[site])
    )
    options = {"weights": next(iter(weights), None), "site_batch_sizes": list(sizes.values())}
    for batch in ccl_jax.batches(inputs, targets, SHARDS, BATCH_SIZE, **options):
        state, _ = jax.jit(step)(state, batch)
    # A rounding error can change a quantized value by one level.
    atol = 4e-3 if name == "compressed ccl" else 1e-5
    assert_close(results[0].consensus[0], ccl_jax.consensus(state.params), atol)


@pytest.mark.slow
@pytest.mark.parametrize("changed", ["a", "b"])
def test_sites_end_with_one_model_if_steps_are_repeated_with_another_size(changed, folder):
    program = classifier(compression="int8")

    def run(site):
        if site == changed:
            with pytest.raises(Crash):
                train(program, folder, site, checkpoint_every=4, on_step=crash_at(7))
            shutil.rmtree(folder / site / "checkpoints/7")  # As after a power cut.
        size = 2 if site == changed else None
        return train(program, folder, site, checkpoint_every=4, site_batch_size=size)

    first, *others = at_all_sites(run)
    assert "after step 4" in (folder / changed / "site.log").read_text()
    assert not first.summary["restored_models"]
    for other in others:
        assert_close(other.state.params, first.state.params, atol=0)


def test_invalid_arguments_are_refused(folder):
    program = classifier()
    for size in (0, 9, 2.5, True):
        with pytest.raises(ValueError, match="from 1 to the run's batch size, 8"):
            train(program, folder, "a", site_batch_size=size)
    with pytest.raises(ValueError, match="cannot be combined with differential privacy"):
        train(program, folder, "a", site_batch_size=2, **private())
    for sizes in (4, [4, 4], {1: 4, 2: 4, 3: 4}):
        with pytest.raises(ValueError, match="each of the 3 agents"):
            ccl_jax.batches(X, Y, SHARDS, 8, site_batch_sizes=sizes)


COMMANDS = {
    "exact": ("--algorithm=tree-all-reduce",),
    "fine-tuned": FINE_TUNED,
}


@pytest.mark.slow_except("exact")
@pytest.mark.parametrize("name", COMMANDS)
def test_the_command_equals_its_simulation(name, digits, tmp_path, computed_lengths):
    data, simulated = digits("ab"), tmp_path / "simulated"
    flags = [*with_network(COMMANDS[name], tmp_path), "--batch_size=16", "--epochs=2"]
    assert digits_of_sites.simulate(data, simulated, *flags, "--site_batch_size=b=3") == 0
    real_sites.write_site_file(tmp_path, "ab")
    a, b = (
        [*digits_of_sites.COMMON, *flags, *real_sites.trusting_flags_of(x, data, tmp_path)]
        for x in "ab"
    )
    real_sites.run_in_threads([a, [*b, "--site_batch_size=3"]])
    assert computed_lengths == {3, 16}
    digits_of_sites.assert_same_run(simulated, tmp_path, "ab")
    assert RunDirectory(tmp_path / "b").read_json("site.json")["site_batch_size"] == 3


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [1, 2])
def test_a_resumed_simulation_keeps_its_sizes(seeds, digits, tmp_path, capsys):
    flags = ["--batch_size=16", "--epochs=1", "--site_batch_size=a=3,b=3", f"--seeds={seeds}"]
    assert digits_of_sites.simulate(digits("ab"), tmp_path, *flags) == 0
    resume = ["site", f"--workdir={tmp_path}", "--resume", "--epochs=2"]
    assert site_command.main(resume) == 0
    reports = [RunDirectory(x.parent).read_json(x.name) for x in tmp_path.rglob("partition.json")]
    assert [report["site_batch_sizes"] for report in reports] == [[[0, 3], [1, 3]]] * seeds
    assert site_command.main([*resume, "--site_batch_size=a=4"]) == 2
    assert "was not started with" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("4", "The sites are a, b"),
        ("a=4,a=2", "invalid entry 'a=2'"),
        ("a=0", "invalid entry"),
        ("a=17 --batch_size=16", "batch size, 16"),
        ("a=4 --dp_epsilon=3", "differential privacy"),
    ],
)
def test_invalid_flags_are_refused(flags, message, digits, tmp_path, capsys):
    assert (
        digits_of_sites.simulate(digits("ab"), tmp_path, *f"--site_batch_size={flags}".split()) == 2
    )
    assert message in capsys.readouterr().err


def test_validation_uses_the_smaller_batch(folder):
    lengths = set()

    def model(params, x):
        jax.debug.callback(lambda seen: lengths.add(len(seen)), x)
        return array_sites.mlp(params, x)

    _, step = ccl_jax.make_train_step(model, RING, optax.sgd(0.1))
    program = (step, array_sites.mlp_params(), (X, Y))
    at_all_sites(train, program, folder, steps=1, site_batch_size=2, validation=(X[:9], Y[:9]))
    assert lengths == {1, 2}


def test_sites_fit_the_same_constant_if_the_loss_is_multiplied_by_the_mask(folder):
    _, step = ccl_jax.make_train_step(
        lambda w, x: x @ w,
        RING,
        "tree-all-reduce",
        hyperparameters={"optimizer": optax.sgd(0.5)},
        loss_fn=lambda outputs, targets, mask: jax.numpy.float32(mask) * (outputs - targets) ** 2,
    )
    program = (step, np.zeros(1, np.float32), (X, Y))

    def run(site):
        data = (np.ones((16, 1), np.float32), np.full(16, site == "c", np.float32))
        return train(program, folder, site, data=data, steps=2, site_batch_size={"c": 2}.get(site))

    np.testing.assert_allclose(at_all_sites(run)[0].consensus[0], [1 / 3], rtol=1e-6)


@pytest.mark.slow
def test_the_command_warns_if_a_site_loses_weight(digits, tmp_path, capsys):
    flags = ["--algorithm=adamw", "--batch_size=16", "--epochs=1", "--site_batch_size=b=3"]
    assert digits_of_sites.simulate(digits("ab"), tmp_path, *flags) == 0
    assert capsys.readouterr().err.count("lower that site's weight") == 1


def test_a_loss_that_is_normalized_by_its_batch_has_the_same_validation_score(folder):
    lengths = set()

    def model(w, x):
        jax.debug.callback(lambda seen: lengths.add(len(seen)), x)
        return {"prediction": x @ w, "penalty": w.sum()}

    def loss_fn(outputs, targets, mask):
        share = jax.numpy.float32(mask) / jax.numpy.float32(mask).sum()
        return ((outputs["prediction"] - targets) ** 2 + outputs["penalty"]) * share

    _, step = ccl_jax.make_train_step(model, RING, optax.sgd(0.0), loss_fn=loss_fn)
    params, targets = np.full(10, 0.1, np.float32), np.float32(Y)
    options = {"steps": 1, "site_batch_size": 3, "validation": (X[:16], targets[:16])}
    results = at_all_sites(train, (step, params, (X, targets)), folder, **options)
    expected = (np.mean((X[:16] @ params - targets[:16]) ** 2) + 1) / BATCH_SIZE
    assert results[0].summary["validation"]["pooled"]["loss"] == pytest.approx(expected)
    assert lengths == {3}
