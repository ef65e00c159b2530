"""The metrics by which sites choose a model, and the state of early stopping."""

import shutil

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from sklearn import metrics

import ccl_jax
from ccl_jax.runs.storage import formats
from ccl_jax.sites.arrays import _scores
from ccl_jax.sites.driver.step import collectives
from experiments.benchmark import _text_tasks
from tests.sites.test_function_control import HELD_OUT, rows_of
from tests.sites.test_function_scale import with_optimizer
from tests.support.array_sites import (
    RING,
    STEPS,
    Crash,
    X,
    Y,
    assert_close,
    at_all_sites,
    classifier,
    crash_at,
    mlp,
    mlp_params,
    simulate,
    train,
)

slow = pytest.mark.slow


@pytest.fixture
def sent(monkeypatch):
    """The names of all fields in the validation messages."""
    fields, gather = set(), collectives.gather

    def record(exchange, name, value, *arguments):
        if name == "validation":
            fields.update(value)
        return gather(exchange, name, value, *arguments)

    monkeypatch.setattr(collectives, "gather", record)
    return fields


def test_sites_with_one_class_or_no_data_choose_by_the_pooled_auc(folder, sent):
    program = classifier(secure_sums=False)  # Only plain sums tell how many sites have data.
    data = {"a": (X[Y == 0], Y[Y == 0]), "b": None, "c": (X[Y == 1], Y[Y == 1])}
    options = {"validate_every": 3, "validation_metrics": ["auc", "macro_f1"], "best_metric": "auc"}
    results = at_all_sites(lambda x: train(program, folder, x, validation=data[x], **options))
    best = max(rows_of(folder / "b/validation.jsonl"), key=lambda row: row["pooled"]["auc"])
    assert results[1].summary["best_validation"] == best
    assert (best["local"], best["sites"]) == (None, 2) and "counts" not in sent
    params, _ = ccl_jax.load_site_model(folder / "b/best.npz", mlp_params())
    logits, pooled = np.asarray(mlp(params, X)[1]), best["pooled"]
    auc = metrics.roc_auc_score(Y, logits[:, 1] - logits[:, 0])
    assert pooled["auc"] == pytest.approx(auc, abs=pooled["auc_error"] + 1e-9)
    assert pooled["macro_f1"] == pytest.approx(
        metrics.f1_score(Y, logits.argmax(1), average="macro")
    )
    alone = ccl_jax.evaluate(program[0], params, (X, Y), metrics=["auc", "macro_f1"])
    assert pooled == pytest.approx(alone, rel=1e-5)


def stopping_early(program, folder, site, **arguments):
    """With `HELD_OUT`, the first validation is the best one."""
    options = {"validation": HELD_OUT[site], "validate_every": 2, "early_stopping": 3, "steps": 30}
    return train(program, folder, site, **options | arguments).summary


@pytest.mark.parametrize("loses_directory", [False, pytest.param(True, marks=slow)])
def test_the_count_survives_a_restart_and_an_extension_starts_a_new_one(
    folder, sent, loses_directory
):
    program = classifier()

    def run(site):
        if site == "b":
            with pytest.raises(Crash):
                stopping_early(program, folder, site, on_step=crash_at(7), checkpoint_every=1)
            shutil.rmtree(folder / ("b" if loses_directory else "b/checkpoints/7"))
        return stopping_early(program, folder, site)

    assert {(x["steps"], x["end_reason"]) for x in at_all_sites(run)} == {(9, "early_stopping")}
    extended = at_all_sites(stopping_early, program, folder, steps=40)
    assert {(x["steps"], x["end_reason"]) for x in extended} == {(15, "early_stopping")}
    assert sent == {"scores", "best", "plateau"}


def bytes_sent(summary):
    return sum(link["sent"] for link in summary["measured_bytes"].values())


class WithTable(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        table = self.variable("constants", "table", lambda: jnp.linspace(0, 1, 100_000))
        x = nn.BatchNorm(use_running_average=not train)(x + table.value[:10])
        return x, nn.Dense(2)(x)


@pytest.mark.filterwarnings("ignore:.*statistics")
@pytest.mark.parametrize("algorithm", ["tree-all-reduce", pytest.param("dsgd", marks=slow)])
def test_a_constant_buffer_next_to_batch_statistics_is_never_sent(algorithm, folder):
    variables = jax.jit(WithTable().init)(jax.random.key(0), X[:1])
    model, params, model_state = ccl_jax.from_linen(WithTable(), variables)
    _, step = ccl_jax.make_train_step(model, RING, algorithm, learning_rate=0.05)
    options = {"model_state": model_state, "validation": (X, Y), "validate_every": 3}
    results = at_all_sites(train, (step, params, (X, Y)), folder, **options)
    table = variables["constants"]["table"]
    mean = np.mean(
        [x.state.model_state["batch_stats"]["BatchNorm_0"]["mean"][0] for x in results], 0
    )
    for (_, found), _, summary in results:
        np.testing.assert_array_equal(found["constants"]["table"], table)
        assert_close(found["batch_stats"]["BatchNorm_0"]["mean"], mean, atol=1e-7)
        assert mean.any() and bytes_sent(summary) < table.nbytes / 2


@slow
def test_validation_adds_little_to_a_short_int4_run_of_the_gpt(folder):
    model = _text_tasks.GPT(width=64)
    rows = np.random.default_rng(0).integers(256, size=(60, 65))
    data = (rows[:, :-1], rows[:, 1:])
    _, step = ccl_jax.make_train_step(
        model.apply,
        RING,
        "tree-all-reduce",
        hyperparameters={"optimizer": optax.adam(0.001)},
        loss_fn=_text_tasks.next_token_loss,
        compression="int4",
    )
    program = (step, jax.jit(model.init)(jax.random.key(0), data[0][:1]), data)
    options = {"validation": data, "validate_every": 50, "validation_metrics": ["auc", "macro_f1"]}
    for _, _, summary in at_all_sites(train, program, folder, steps=100, batch_size=1, **options):
        assert 1 <= bytes_sent(summary) / summary["bytes_sent_per_agent"] <= 1.1


@slow
def test_a_non_finite_score_names_its_site_and_is_no_plateau(folder):
    program, data = classifier(secure_sums=False), HELD_OUT | {"c": (np.nan * X[:2], Y[:2])}
    summary, *_ = at_all_sites(lambda x: stopping_early(program, folder, x, validation=data[x]))
    assert (summary["steps"], summary["end_reason"]) == (30, "steps")
    assert summary["validation"]["non_finite"] == {"c": ["accuracy", "loss"]}
    assert summary["best_validation"]["step"] == 2
    assert "scores at c are not finite: accuracy, loss" in (folder / "a/site.log").read_text()


@slow
def test_the_recommended_schedule_completes_its_decay(folder):
    program = classifier(**ccl_jax.recommended(30))
    summary, *_ = at_all_sites(stopping_early, program, folder)
    assert summary["best_validation"]["step"] < 20 and summary["steps"] == 30


@slow
@pytest.mark.parametrize("algorithm", ["tree-all-reduce", "diloco", "optax"])
def test_all_sites_return_the_evaluation_weights_of_the_simulation(algorithm, folder):
    optimizer = optax.contrib.schedule_free_adamw(0.1)
    program = with_optimizer(algorithm, optimizer)
    expected = ccl_jax.consensus(ccl_jax.evaluation_params(program[0], simulate(program)))
    for (params, _), _, summary in at_all_sites(train, program, folder):
        assert_close(params, expected)
        assert summary["complete"] and summary["steps"] == STEPS


def row(step, **losses):
    sites = {site: {"weight": 2.0, "means": {"loss": x}} for site, x in losses.items()}
    migrated = formats.site_validation({"step": step, "sites": sites}, has_plain_loss=True)
    assert _scores.is_valid_row(migrated)
    return migrated


@pytest.mark.parametrize(
    ("losses", "mode", "improves"),
    [
        ({"a": 1.0, "b": 8.0}, "min", True),
        ({"a": 1.0, "b": 8.0}, "max", False),
        ({"a": 2.0}, "min", False),  # The absence of a hard site is no improvement.
        ({"a": 0.5, "b": None}, "min", None),
        ({"a": 0.5, "b": 9.0, "c": None}, "min", True),
    ],
)
def test_validations_are_compared_at_the_same_sites(losses, mode, improves):
    best = row(1, a=1.0, b=9.0, c=None)
    assert _scores.improves(row(2, **losses), best, _scores.Criterion("loss", mode)) is improves


def test_an_earlier_loss_without_class_weights_is_not_compared():
    stored = {"step": 1, "sites": {"a": {"weight": 2.0, "means": {"loss": 0.1}}}}
    best = formats.site_validation(stored, has_plain_loss=False)
    assert _scores.improves(row(2, a=1.0), best, _scores.Criterion())
