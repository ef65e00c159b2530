"""The library and the trainer report the same known problems, each in its user's own terms."""

import inspect
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax import graphs, lowering, models
from ccl_jax._core import messages
from ccl_jax.runs import trainer
from ccl_jax.training import known_problems
from experiments import cli, digits

# By the function that finds a problem: part of its text, the settings of the trainer, and the arguments
# of `make_train_step`, where "graph" and "model" are names.
PROBLEMS = {
    "_idle_faults": (
        "no messages are lost",
        {"drop_one_way": True},
        {"faults": ccl_jax.Faults(one_way=True)},
    ),
    "_large_decay": (
        "makes training diverge",
        {"weight_decay": 10.0},
        {"hyperparameters": {"weight_decay": 10.0}},
    ),
    "_strong_top_k": ("likely to diverge", *[{"algorithm": "ed", "compression": "top-k:0.1"}] * 2),
    "_runaway_losses": ("no normalisation", *[{"norm": "none", "lambda_m": 1.0}] * 2),
    "_adjusted_exact_averages": (
        "can suppress a class",
        *[{"algorithm": "tree-all-reduce", "logit_adjustment": 0.5}] * 2,
    ),
    "_unequal_shares": (
        "times as much",
        *[{"algorithm": "dsgd", "topology": "star", "weights": "uniform"}] * 2,
    ),
    "_before_the_average": ("With SAM", *[{"algorithm": "all-reduce", "sam_rho": 0.1}] * 2),
    "_drifting_momentum": (
        "drives agents apart",
        *[{"topology": "torus", "weights": "uniform"}] * 2,
    ),
    "of_objective": ("has no effect", *[{"cross_neighbors": 1}] * 2),
}


def library_warnings(topology="ring", norm=None, algorithm="qg-dsgdm-n", weights="auto", **options):
    model = models.make("digits-cnn", 10, norm=norm)
    if not isinstance(algorithm, optax.GradientTransformation):
        options["learning_rate"] = 0.1
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        graph = graphs.make(topology, 16, weights=weights)
        ccl_jax.make_train_step(model.apply, graph, algorithm, **options)
    return [str(warning.message) for warning in caught]


def test_the_table_has_every_known_problem():
    functions = inspect.getmembers(known_problems, inspect.isgeneratorfunction)
    # The warnings about batch statistics and bfloat16 need the model, and have tests of their own.
    assert {name for name, _ in functions} == {*PROBLEMS, "batch_statistics", "slow_dtype"}


@pytest.mark.parametrize(("text", "settings", "arguments"), PROBLEMS.values(), ids=PROBLEMS)
def test_both_report_a_known_problem(text, settings, arguments, tmp_path):
    run = ccl_jax.prepare(ccl_jax.Config(agents=16, workdir=str(tmp_path), **settings))
    (note,) = trainer.notes(run)
    (warning,) = library_warnings(**arguments)
    assert text in note and "--" in note
    assert text in warning and "--" not in warning


def test_the_defaults_cause_no_warning():
    assert library_warnings() == library_warnings(lambda_m=0.1, lambda_d=0.1) == []


@pytest.mark.slow
def test_both_check_the_graph_of_an_optax_optimizer(capsys):
    (warning,) = library_warnings("star", algorithm=optax.sgd(0.1), weights="uniform")
    assert 'graphs.make(..., weights="metropolis")' in warning
    config = ccl_jax.Config(agents=16, topology="star", weights="uniform", epochs=1, quiet=True)
    ccl_jax.train(config, optimizer=optax.MultiSteps(optax.sgd(0.1), 2))
    assert 'as much as the average. Use weights="metropolis"' in capsys.readouterr().err


def test_a_built_algorithm_is_checked_for_drift():
    with pytest.raises(ValueError, match="drives agents apart"):
        library_warnings("torus", algorithm=ccl_jax.algorithms.create("qg-dsgdm-n"))


def test_ccl_on_frozen_features_is_reported():
    init, _ = ccl_jax.make_train_step(
        lambda params, x: (x @ params[0], x @ params[0] @ params[1]),
        graphs.make("ring", 4),
        optax.sgd(0.1),
        lambda_m=0.1,
        trainable=(False, True),
    )
    with pytest.warns(UserWarning, match=known_problems.FROZEN_FEATURES):
        init((np.ones((2, 2), np.float32),) * 2, np.ones((1, 2), np.float32))


def test_dpa_asks_for_the_length_of_the_run():
    with pytest.raises(ValueError, match="schedule_steps"):
        library_warnings(algorithm="dpa")
    assert library_warnings(algorithm="dpa", hyperparameters={"schedule_steps": 100}) == []


def test_the_checks_run_inside_jit():
    @jax.jit
    def count(x):
        return x + len(library_warnings("torus", weights="uniform"))

    assert count(0) <= 1


def test_an_error_names_a_flag_a_setting_or_an_argument(capsys):
    argv = ["digits", "--algorithm=d2", "--weights=lazy", "--drop=0.1"]
    assert cli.run_main(digits.main, digits.DEFAULTS, "", argv) == 2
    assert "Remove --drop and --offline" in capsys.readouterr().err
    with pytest.raises(ValueError, match="Remove `drop` and `offline`"):
        ccl_jax.train(ccl_jax.Config(algorithm="d2", weights="lazy", drop=0.1), save=False)
    with pytest.raises(ValueError, match=r"Remove `Faults\.drop` and `Faults\.offline`"):
        library_warnings("full", algorithm="d2", faults=ccl_jax.Faults(drop=0.1))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Use --lr=0.01.", "Use learning_rate=0.01."),
        (
            "Pass --hparam=form=correction, or stop.",
            'Pass hyperparameters={"form": "correction"}, or stop.',
        ),
        ("Use --compression=top-k:0.1 (--seed).", 'Use compression="top-k:0.1" (`seed`).'),
        ("Omit --nodownload.", "Omit download=False."),
        ("Run `python -m experiments.predict --run=a`. Or --lr.", None),
        ("No file in cache/models--timm--resnet18.", "No file in cache/models--timm--resnet18."),
    ],
)
def test_flags_are_spelled_as_arguments(text, expected):
    expected = expected or text.replace("--lr", "`learning_rate`")
    with messages.python_names(messages.LIBRARY_SPELLINGS):
        assert messages.for_reader(text) == expected
        with messages.in_command():
            assert messages.for_reader(text) == text


def test_an_error_of_the_users_code_is_not_rewritten():
    def model(params, x):
        raise ValueError("Set --my_flag.")

    init, _ = ccl_jax.make_train_step(model, graphs.make("ring", 4), optax.sgd(0.1))
    with pytest.raises(ValueError, match="Set --my_flag"):
        init(np.ones(1, np.float32), np.ones((1, 1), np.float32))


def test_bfloat16_is_reported_as_slow_only_on_a_cpu():
    model = ccl_jax.models.make("digits-cnn", 10, dtype=jnp.bfloat16)
    images = jnp.zeros((1, 8, 8, 1))
    params = jax.eval_shape(model.init, jax.random.key(0), images)
    init, _ = ccl_jax.make_train_step(model.apply, np.eye(2), optax.sgd(0.1))
    with pytest.warns(UserWarning, match="slower than in float32"):
        jax.eval_shape(init, params, images)
    with lowering.compiled_for("gpu"), warnings.catch_warnings(action="error"):
        jax.eval_shape(lambda params: init(params, images), params)

    run = ccl_jax.prepare(ccl_jax.Config(dataset="digits", model="digits-cnn", dtype="bfloat16"))
    assert any("slower than in float32" in note for note in trainer.notes(run))


@pytest.mark.parametrize("is_private", [False, True])
def test_batches_name_the_first_missing_value_once(is_private):
    inputs, labels = {"labs": np.ones((40, 3), np.float32)}, np.zeros(40, int)
    inputs["labs"][27, 2] = np.nan
    shards = np.arange(40).reshape(2, 20)
    batches = ccl_jax.batches(inputs, labels, shards, 4, epochs=3)
    if is_private:
        mechanism = ccl_jax.privacy.calibrate(3.0, steps=20, dataset_size=20, sampling_rate=0.5)
        batches = ccl_jax.private_batches(inputs, labels, shards, mechanism)
    expected = r"inputs\['labs'\]\[27, 2\] is nan, in a sample of agent 1"
    with pytest.warns(UserWarning, match=expected) as warned:
        list(batches)
    assert len(warned) == 1


def test_a_missing_target_is_refused_unless_its_weight_is_0():
    inputs, targets, weights = np.ones((4, 2)), np.zeros((4, 3)), np.ones((4, 3))
    targets[2, 1], weights[2, 1], shards = np.nan, 0, [[0, 1], [2, 3]]
    assert len(list(ccl_jax.batches(inputs, targets, shards, 2, weights=weights))) == 1
    mechanism = ccl_jax.privacy.calibrate(3.0, steps=1, dataset_size=2)
    for batches in (
        ccl_jax.batches(inputs, targets, shards, 2, weights=weights.max(axis=1)),
        ccl_jax.private_batches(inputs, targets, shards, mechanism),
    ):
        with pytest.raises(ValueError, match=r"targets of the dataset has nan at .* \[2, 1\]"):
            list(batches)


def test_batches_warn_that_a_mask_is_ignored():
    inputs = np.ma.masked_equal([[1.0], [2.0], [-9999.0], [4.0]], -9999)
    with pytest.raises(ValueError, match=r"masked value at the position \[2, 0\]"):
        ccl_jax.batches(inputs, np.zeros(4, int), [[0, 1], [2, 3]], 2)
