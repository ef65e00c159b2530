"""Every client has a result, and many unequal clients need few compilations and forward passes."""

import contextlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from sklearn.metrics import balanced_accuracy_score, roc_auc_score

import ccl_jax
from ccl_jax import tasks
from ccl_jax.training.evaluation import sample_of_agents
from tests.tasks.conftest import make_data

# The models compute in float32, and the expected values in float64.
CLOSE = {"rel": 2e-5}


def linear(w, x):
    return x @ w


def squared_error(outputs, targets):
    return (outputs - targets) ** 2


def unequal_clients(count):
    """Client i has 3 training examples and i + 1 test examples."""
    rng = np.random.default_rng(0)
    train_clients = np.repeat(np.arange(count), 3)
    test_clients = rng.permutation(np.repeat(np.arange(count), np.arange(count) + 1))
    x, x_test = rng.normal(size=(len(train_clients), 2)), rng.normal(size=(len(test_clients), 2))
    train, test = ((v, v[:, 0] + rng.normal(size=len(v))) for v in (x, x_test))
    return tasks.TaskData(train, test, train_clients, test_clients)


def linear_task(register, data, agents, **changes):
    arguments = {"model": linear, "params": jnp.zeros(2), "loss_fn": squared_error, "metrics": ()}
    return register(data, **arguments | changes).replace(agents=agents, algorithm="isolated")


def random_models(agents):
    return np.random.default_rng(1).normal(size=(agents, 2)).astype(np.float32)


@contextlib.contextmanager
def compilations():
    names = []

    def listen(event, seconds, **details):
        if event.endswith("jaxpr_to_mlir_module_duration"):  # Also if the executable is cached.
            names.append(details.get("fun_name"))

    jax.monitoring.register_event_duration_secs_listener(listen)
    try:
        yield names
    finally:
        jax.monitoring.unregister_event_duration_listener(listen)


def with_batch_mean(outputs, targets):
    return squared_error(outputs, targets), {"bias": (outputs - targets).mean()}


def centred_with_mask(outputs, targets, mask):
    errors = outputs - targets
    return (errors - errors.mean(where=mask)) ** 2


@pytest.mark.parametrize("loss_fn", [squared_error, with_batch_mean, centred_with_mask])
def test_forty_sizes_of_clients_share_a_few_executables(register, loss_fn):
    data, models = unequal_clients(40), random_models(40)
    metrics = [ccl_jax.Metric("bias", higher_is_better=False)] * (loss_fn is with_batch_mean)
    config = linear_task(register, data, 40, loss_fn=loss_fn, metrics=metrics, eval_batch_size=40)
    with compilations() as at_first:
        evaluation = ccl_jax.prepare(config).evaluation
        evaluation((-models, {}))
    with compilations() as later:
        recorded = evaluation((models, {}))
        by_client = evaluation.by_client(evaluation.final((models, {})))
    # A scalar metric needs batches of each power of 2, for the consensus and for the own models.
    assert len(at_first) < (25 if metrics else 15) and not later

    x, y = data.test
    errors = [(x @ models[k] - y)[data.test_clients == k] for k in range(40)]
    losses = [e.var() if loss_fn is centred_with_mask else np.mean(e**2) for e in errors]
    assert [by_client[k]["loss"] for k in range(40)] == pytest.approx(losses, **CLOSE)
    assert recorded["own_loss_mean"] == pytest.approx(np.mean(losses), **CLOSE)
    if metrics:
        assert recorded["own_bias_worst"] == pytest.approx(max(map(np.mean, errors)), **CLOSE)


def test_a_loss_that_compares_examples_without_a_mask_sees_no_padding(register):
    def centred(outputs, targets):  # It does not compare anything while the outputs are 0.
        return (outputs - outputs.mean() - targets) ** 2

    data, models = unequal_clients(3), random_models(3)
    run = ccl_jax.prepare(linear_task(register, data, 3, loss_fn=centred))
    x, y = (values[data.test_clients == 2] for values in data.test)
    found = run.evaluation.by_client(run.evaluation.final((models, {})))[2]["loss"]
    assert found == pytest.approx(centred(x @ models[2], y).mean(), **CLOSE)


def test_a_model_with_a_fixed_batch_size_is_evaluated_on_small_clients(register):
    data, models = unequal_clients(4), random_models(4)
    loss_fn = lambda outputs, targets: jnp.eye(3) @ squared_error(outputs, targets)
    config = linear_task(register, data, 4, loss_fn=loss_fn, eval_batch_size=3)
    recorded = ccl_jax.prepare(config).evaluation((models, {}))
    losses = squared_error(data.test[0] @ models.mean(axis=0), data.test[1])
    assert recorded["consensus_loss"] == pytest.approx(losses.mean(), **CLOSE)


def test_a_small_test_set_is_not_read_again_for_each_model(register):
    data, reads = unequal_clients(12), []

    class Source:
        def __len__(self):
            return len(data.test_clients)

        def __getitem__(self, row):
            reads.append(row)
            return data.test[0][row], data.test[1][row]

    run = ccl_jax.prepare(linear_task(register, data._replace(test=Source()), 12))
    reads.clear()
    run.evaluation((random_models(12), {}))
    assert len(reads) < 2 * len(Source())


def test_the_state_of_a_model_may_hold_a_random_key(register):
    model = ccl_jax.FunctionalModel(lambda w, state, x, key: (x @ w, state), lambda w, _, x: x @ w)
    data, state = unequal_clients(3), {"key": jax.random.key(0)}
    run = ccl_jax.prepare(linear_task(register, data, 3, model=model, model_state=state))
    assert run.untrained_loss == pytest.approx(np.mean(data.test[1] ** 2), **CLOSE)


def test_local_values_cover_a_stated_sample_of_many_agents(register, tmp_path, capsys):
    data = unequal_clients(40)
    config = linear_task(register, data, 40).replace(epochs=1, workdir=str(tmp_path))
    result = ccl_jax.train(config)
    sample = result["local_agents"]
    assert len(sample) == 8 and "sample of 8 of the 40 agents" in capsys.readouterr().err

    x, y = data.test
    models = np.asarray(result.params)
    losses = ((x @ models.T - y[:, None]) ** 2).mean(axis=0)
    assert result["local_loss_mean"] == pytest.approx(losses[sample].mean(), **CLOSE)
    assert result["local_loss_max"] == pytest.approx(losses[sample].max(), **CLOSE)

    def evaluation_of(**changes):
        return ccl_jax.prepare(config.replace(**changes)).evaluation

    assert evaluation_of(workdir=None, algorithm="dsgd", batch_size=2).agents.tested == sample
    recorded = evaluation_of(workdir=None, eval_all_agents=True)((models, {}))
    assert recorded["local_loss_mean"] == pytest.approx(losses.mean(), **CLOSE)


def test_the_sample_is_unbiased_and_does_not_grow_with_the_agents():
    def sample(agents, test_size, seed=0):
        return sample_of_agents(np.full(agents, 80), test_size, seed)

    assert [len(sample(agents, 20 * agents)) for agents in (32, 139, 1400)] == [32, 9, 9]
    assert len(sample(139, test_size=100)) == 139

    sizes = np.arange(50)[::-1] + 1
    samples = np.array([sample_of_agents(sizes, 1000, seed) for seed in range(2000)])
    # The standard error of each frequency is 0.008.
    np.testing.assert_allclose(np.bincount(samples.ravel()) / 2000, 8 / 50, atol=0.035)
    assert np.diff(samples).max() == 7  # Every sample has small and large agents.


def test_class_metrics_are_exact_for_all_keys(register):
    data = unequal_clients(12)
    data = data._replace(
        **{
            name: (x, np.int32(y > 0))
            for name, (x, y) in zip(("train", "test"), data, strict=False)
        }
    )
    loss_fn = lambda logits, y: optax.sigmoid_binary_cross_entropy(logits, y.astype(float))
    metrics = ["auc", "balanced_accuracy"]
    config = linear_task(register, data, 12, loss_fn=loss_fn, metrics=metrics, eval_batch_size=8)
    models = 1e-5 * random_models(12)  # All scores would share one or two bins of a histogram.
    recorded = ccl_jax.prepare(config).evaluation((models, {}))

    (x, y), clients = data.test, data.test_clients
    own, shared = (x * models[clients]).sum(axis=1), x @ models.mean(axis=0)
    defined = [clients == k for k in range(12) if len(set(y[clients == k])) == 2]
    expected = {
        "consensus_auc": roc_auc_score(y, shared),
        "consensus_auc_mean": np.mean([roc_auc_score(y[rows], shared[rows]) for rows in defined]),
        "local_auc_min": min(roc_auc_score(y, x @ w) for w in models),
        "own_auc_mean": np.mean([roc_auc_score(y[rows], own[rows]) for rows in defined]),
        "own_auc_pooled": roc_auc_score(y, own),
        "own_balanced_accuracy_pooled": balanced_accuracy_score(y, own > 0),
    }
    assert {key: recorded[key] for key in expected} == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("partition", ["task", "iid"])
def test_every_client_has_a_labelled_result(register, capsys, partition):
    config = register().replace(algorithm="isolated", epochs=1, partition=partition)
    result = ccl_jax.train(config, save=False)
    _, (x, y), _, names = make_data()
    error = abs(np.asarray(result.predict(x)[1]) - y)[names == "untrained"].mean()

    clients = result["clients"]
    held_out, untested = clients["untrained"], clients["untested"]
    assert held_out["error"] == pytest.approx(error, **CLOSE)
    assert (held_out["agent"], held_out["evaluated_with"]) == (None, "consensus")
    assert f"{held_out['error']:#.4g} on untrained" in capsys.readouterr().err
    assert (untested["test_examples"], untested["evaluated_with"]) == (0, None)
    assert np.isnan(untested["error"])
    assert clients["big"]["evaluated_with"] == ("own" if partition == "task" else "consensus")
