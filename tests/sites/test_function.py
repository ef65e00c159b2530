"""`train_at_site` over TLS on 127.0.0.1, with a thread for each site."""

import functools
import json
import shutil

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax
from ccl_jax.sites._transport.node import Node
from tests.support import real_sites
from tests.support.array_sites import (
    NAMES,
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
    mlp_params,
    simulate,
    train,
)


def frozen_bfloat16():
    params = jax.tree.map(lambda x: jnp.asarray(x, jnp.bfloat16), mlp_params())
    optimizer = optax.adam(0.01, mu_dtype=jnp.bfloat16)
    trainable = {"hidden": False, "head": True}
    return classifier(
        params=params,
        learning_rate=None,
        hyperparameters={"optimizer": optimizer},
        trainable=trainable,
    )


def nnx_with_statistics():
    class Model(nnx.Module):
        def __init__(self, rngs):
            self.norm, self.dropout = nnx.BatchNorm(10, rngs=rngs), nnx.Dropout(0.2, rngs=rngs)
            self.head = nnx.Linear(10, 2, rngs=rngs)

        def __call__(self, x):
            return x, self.head(self.dropout(self.norm(x)))

    model, params, model_state = ccl_jax.from_nnx(Model(nnx.Rngs(0)))
    init, step = ccl_jax.make_train_step(model, RING, "tree-all-reduce", learning_rate=0.05)
    with pytest.warns(UserWarning, match="statistics"):
        return step, init(params, X[:1], model_state), (X, Y)


def equinox_regression():
    model, params, model_state = ccl_jax.from_equinox(
        eqx.nn.MLP(10, "scalar", 4, 1, key=jax.random.key(0))
    )
    init, step = ccl_jax.make_train_step(model, RING, optax.sgd(0.05), loss_fn=optax.squared_error)
    return step, init(params, X[:1], model_state), (X.astype(np.float64), X[:, 1])


def tokens_in_a_dictionary():
    class Model(nn.Module):
        @nn.compact
        def __call__(self, inputs):
            return nn.Dense(7)(nn.Embed(7, 4)(inputs["tokens"]))

    def loss_fn(logits, targets):
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, targets["next"])
        return losses, {"accuracy": logits.argmax(-1) == targets["next"]}

    tokens = np.random.default_rng(0).integers(7, size=(60, 6))
    inputs = {"tokens": tokens[:, :-1]}
    init, step = ccl_jax.make_train_step(
        Model().apply, RING, "tree-all-reduce", learning_rate=0.1, loss_fn=loss_fn
    )
    state = init(Model().init(jax.random.key(0), inputs), inputs)
    return step, state, (inputs, {"next": tokens[:, 1:]}, tokens[:, 1:] != 0)


PROGRAMS = {
    "ccl": lambda: classifier("qg-dsgdm-n", lambda_m=0.1, lambda_d=0.1),
    "compressed ccl": lambda: classifier("qg-dsgdm-n", lambda_m=0.1, compression="int8"),
    "one neighbour": lambda: classifier("qg-dsgdm-n", lambda_m=1, lambda_d=1, cross_neighbors=1),
    "push-sum": lambda: classifier("sgp"),
    "diloco": lambda: classifier("diloco", local_steps=5),
    "int8 sums": lambda: classifier(compression="int8"),
    "frozen bfloat16": frozen_bfloat16,
    "nnx": nnx_with_statistics,
    "equinox": equinox_regression,
    "tokens": tokens_in_a_dictionary,
}


@pytest.mark.slow_except("ccl")
@pytest.mark.parametrize("name", PROGRAMS)
def test_sites_compute_the_simulation_despite_a_crash(name, folder):
    program = PROGRAMS[name]()

    def run(site):
        if site == "a":
            with pytest.raises(Crash):
                train(program, folder, site, checkpoint_every=4, on_step=crash_at(7))
        return train(program, folder, site, checkpoint_every=4, patience=np.inf)

    results = at_all_sites(run)
    simulated = simulate(program, last_step=classifier("diloco")[0] if name == "diloco" else None)
    # A rounding error can change a quantized value by one level.
    atol = 4e-3 if name in ("compressed ccl", "int8 sums", "frozen bfloat16") else 1e-5
    for site, (consensus, state, summary) in enumerate(results):
        own = jax.tree.map(
            lambda x, k=site: x[k : k + 1], (simulated.params, simulated.model_state)
        )
        assert_close((state.params, state.model_state), own, atol)
        assert_close(consensus[0], ccl_jax.consensus(simulated.params), atol)
        assert summary["complete"] and not summary["restored_models"]
    assert_close(ccl_jax.load_site_model(folder / "a", *consensus), consensus, atol=0)
    rows = (folder / "a/metrics.jsonl").read_text().splitlines()
    assert [json.loads(row)["step"] for row in rows] == list(range(1, STEPS + 1))


def test_a_finished_run_is_returned_and_extended_but_not_changed(folder):
    program = classifier()
    np.save(folder / "x.npy", X[SHARDS[0]])
    mapped = (np.load(folder / "x.npy", mmap_mode="r"), Y[SHARDS[0]])
    first, *_ = at_all_sites(train, program, folder, steps=5)
    again = train(program, folder, "a", steps=5, data=mapped, step=jax.jit(program[0]))
    assert_close(again.consensus, first.consensus, atol=0)
    with pytest.raises(ValueError, match="the learning rate is not the same now as in that run"):
        train(classifier(learning_rate=0.06), folder, "a", steps=5)
    with pytest.raises(
        ValueError, match="the whole step, with its hyperparameters, is not the same"
    ):
        train(classifier(label_smoothing=0.1), folder, "a")
    with pytest.raises(ValueError, match="examples or labels have changed"):
        train(program, folder, "a", data=(mapped[0], 1 - mapped[1]))
    with pytest.raises(ValueError, match="has already taken 5"):
        train(program, folder, "a", steps=4)

    def interrupt_extension(site):
        with pytest.raises(Crash):
            train(program, folder, site, on_step=crash_at(7), patience=1)

    at_all_sites(interrupt_extension)
    with pytest.raises(ValueError, match="has already taken 7"):
        train(program, folder, "a", steps=7)
    extended, *_ = at_all_sites(train, program, folder)
    assert_close(extended.consensus[0], ccl_jax.consensus(simulate(program).params))


@pytest.mark.slow
def test_a_gossip_site_without_its_directory_continues_the_optimizers_schedule(folder):
    program = classifier(optax.adam(optax.cosine_decay_schedule(0.01, 30)))

    def run(site):
        if site == "b":
            with pytest.raises(Crash):
                train(program, folder, site, steps=30, checkpoint_every=4, on_step=crash_at(16))
            shutil.rmtree(folder / site)
        return train(program, folder, site, steps=30, checkpoint_every=4)

    state = at_all_sites(run)[1].state
    counts = [int(x[0]) for x in jax.tree.leaves(state.algorithm) if x.dtype == jnp.int32]
    assert counts == [30, 30]
    assert "Received the model and optimizer state" in (folder / "b/site.log").read_text()


def with_other_head():
    return classifier(params=mlp_params() | {"head": mlp_params(1)["head"]})


def test_sites_that_differ_all_report_every_difference_and_can_be_corrected(folder):
    program = classifier()
    mistakes = {"a": {}, "b": {"seed": 1}, "c": {"state": with_other_head()[1]}}

    def refuse(site):
        with pytest.raises(ValueError) as error:
            train(program, folder, site, steps=2, **mistakes[site])
        return str(error.value)

    (message,) = set(at_all_sites(refuse))
    assert "the initial parameter head is not the same at a, b as at c" in message
    assert "seed is 0 at a, c and 1 at b" in message
    assert all(x.summary["complete"] for x in at_all_sites(train, program, folder, steps=2))


@pytest.mark.slow
def test_a_shared_value_that_only_one_site_passes_is_a_difference(folder):
    program = classifier()

    def refuse(site):
        with pytest.raises(ValueError, match=r"sites differ: .*vocabulary"):
            shared = {"vocabulary": ["yes", "no"]} if site == "b" else None
            train(program, folder, site, steps=1, shared=shared)

    at_all_sites(refuse)


@pytest.mark.slow
def test_a_mistake_at_a_restart_does_not_stop_the_run(folder):
    program, other = classifier(), with_other_head()

    def run(site):
        if site == "c":
            with pytest.raises(Crash):
                train(program, folder, site, on_step=crash_at(3))
            shutil.rmtree(folder / site)
            with pytest.raises(ValueError, match="the initial parameter head is not the same"):
                train(other, folder, site)
        return train(program, folder, site)

    for (params, _), _, summary in at_all_sites(run):
        assert_close(params, ccl_jax.consensus(simulate(program).params))
        assert summary["complete"]


@pytest.mark.slow
def test_private_gossip_protects_groups_and_hides_the_number_of_examples(folder):
    mechanism = ccl_jax.privacy.calibrate(8.0, steps=STEPS, dataset_size=20, group_size=2)
    program = classifier("dsgdm-n", privacy=mechanism)

    def run(site):
        groups = [f"patient {k // 2}" for k in range(len(SHARDS[NAMES.index(site)]))]
        return train(program, folder, site, batch_size=None, steps=None, groups=groups)

    summary = at_all_sites(run)[0].summary
    assert summary["steps"] == STEPS and 7.9 < summary["privacy"]["epsilon"] <= 8
    assert summary["privacy"]["private"]
    roster = json.loads((folder / "a/site.json").read_text())["roster"]
    assert [entry["facts"]["examples"] for entry in roster] == [20] * 3


@pytest.mark.slow_except("diloco-4")
@pytest.mark.parametrize("algorithm, local_steps", [("diloco", 4), ("tree-all-reduce", 1)])
def test_a_lost_directory_does_not_change_exact_averages(algorithm, local_steps, folder):
    # The state of this optimizer has an infinite value, and otherwise does not affect the steps.
    optimizer = optax.chain(optax.sgd(0.05), optax.contrib.reduce_on_plateau(accumulation_size=100))
    program = classifier(
        algorithm,
        learning_rate=None,
        hyperparameters={"optimizer": optimizer},
        local_steps=local_steps,
    )

    def run(site):
        if site == "b":
            with pytest.raises(Crash):
                train(program, folder, site, checkpoint_every=2, on_step=crash_at(10))
            shutil.rmtree(folder / site)
        return train(program, folder, site, checkpoint_every=2)

    (params, _), _, summary = at_all_sites(run)[1]
    assert_close(params, ccl_jax.consensus(simulate(program).params))
    assert summary["complete"] and "Received the model" in (folder / "b/site.log").read_text()


def private(**fields):
    step, state, _ = classifier(
        privacy=ccl_jax.privacy.Mechanism(
            noise_multiplier=1.0, **{"steps": STEPS, "dataset_size": 40} | fields
        )
    )
    return {"step": step, "state": state, "batch_size": None}


MISTAKES = {
    "not the function": lambda step, _: {"step": functools.wraps(step)(lambda *x: step(*x))},
    "already taken 3 steps": lambda _, state: {"state": state._replace(step=3)},
    "state is a dict": lambda _, state: {"state": state.params},
    "Iterators are not supported": lambda *_: {"data": zip(X, Y, strict=True)},
    "one row per label": lambda *_: {"data": (X, Y[:5])},
    "no examples": lambda *_: {"data": (X[:0], Y[:0])},
    "Convert it to numbers": lambda *_: {"data": (X, Y.astype(str))},
    "pass a loss_fn": lambda *_: {"data": (X, X[:, 0])},
    "only 2 logits": lambda *_: {"data": (X, Y + 1)},
    "batch_size is None": lambda *_: {"batch_size": None},
    "no site named": lambda *_: {"name": "z"},
    "`min_sites` is 1, but must be a majority": lambda *_: {"min_sites": 1},
    "`patience` must be": lambda *_: {"patience": -1},
    "two arguments": lambda *_: {"on_step": lambda state: None},
    "cannot be compared": lambda *_: {"shared": {"vocabulary": {"a", "b"}}},
    "Pass the parameters of one model": lambda *_: {"state": None},
    "model_state cannot be combined": lambda *_: {"model_state": {}},
    "devices is 0": lambda *_: {"devices": 0},
    "Add it to validation_metrics": lambda *_: {"validation": (X, Y), "best_metric": "auc"},
    "Pass 'min' if a lower mae": lambda *_: {"validation": (X, Y), "best_metric": "mae"},
    "Pass validate_every": lambda *_: {"validation": (X, Y), "early_stopping": 2},
    "validation data contain the label 2": lambda *_: {"validation": (X, Y + 1)},
    "share_validation=True": lambda *_: (
        private() | {"validation": (X, Y), "validate_every": 1, "early_stopping": 1}
    ),
    "multiple of local_steps": lambda *_: {
        "step": classifier("diloco", local_steps=5)[0],
        "validation": (X, Y),
        "validate_every": 3,
    },
    "no finished run": lambda *_: {"serve": True},
    "secret=False": lambda *_: private(secret=False),
    "budget covers 5": lambda *_: private(steps=5),
    "dataset_size=37": lambda *_: private(dataset_size=10),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_wrong_argument_is_reported_before_connecting(message, folder, monkeypatch):
    monkeypatch.setattr(Node, "__enter__", lambda _: pytest.fail("The site has connected."))
    program = classifier()
    with pytest.raises(ValueError, match=message):
        train(program, folder, "a", **MISTAKES[message](*program[:2]))


@pytest.mark.parametrize("names, graph", [("ab", ""), ("abc", 'topology = "chain"')])
def test_the_graph_must_fit_the_site_file(names, graph, tmp_path):
    real_sites.write_site_file(tmp_path, names, graph=graph)
    with pytest.raises(ValueError, match=r"site file (lists 2|specifies the graph chain)"):
        train(classifier(), tmp_path, "a")
