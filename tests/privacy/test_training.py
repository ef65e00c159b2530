"""Private training in the library's step and in the trainer."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import ccl_jax
from ccl_jax import algorithms, privacy
from ccl_jax.data import datasets
from ccl_jax.data.sets.measuring import with_own_constants
from ccl_jax.data.sets.photographs import IMAGENET_MEAN
from ccl_jax.privacy import Mechanism, PrivateBatch
from ccl_jax.runs import trainer
from ccl_jax.runs.preparation import feeding

pytest.importorskip("dp_accounting")

RING = ccl_jax.graphs.make("ring", 4)
RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(4, 6, 5)).astype(np.float32), RNG.integers(0, 3, (4, 6))
PARAMS = {
    "hidden": np.float32(RNG.normal(size=(5, 4))),
    "head": np.float32(RNG.normal(size=(4, 3))),
}
BATCH = PrivateBatch(X, Y, np.ones((4, 6), bool), np.arange(16, dtype=np.uint32).reshape(4, 4))


def apply_fn(params, x):
    features = jnp.tanh(x @ params["hidden"])
    return features, features @ params["head"]


def mechanism(**options):
    return Mechanism(**{"noise_multiplier": 0.0, "steps": 9, "dataset_size": 6, **options})


def start(model=apply_fn, algorithm=None, **options):
    """A jitted step, and a state in which the agents' models differ."""
    init, step = ccl_jax.make_train_step(model, RING, algorithm or optax.sgd(1.0), **options)
    state, rng = init(PARAMS, X[0]), np.random.default_rng(1)
    params = jax.tree.map(lambda x: x + np.float32(rng.normal(0, 0.3, x.shape)), state.params)
    return jax.jit(step), state._replace(params=params)


def flat(params):
    return np.concatenate([np.reshape(x, (4, -1)) for x in jax.tree.leaves(params)], axis=1)


@pytest.mark.parametrize(
    "options",
    [
        {"lambda_m": 0.5, "label_smoothing": 0.1, "class_weights": [1, 2, 3]},
        pytest.param({"feature_losses": {"moon": 1.0}}, marks=pytest.mark.slow),
        pytest.param({"feature_losses": {"moon": 1.0}, "local_steps": 2}, marks=pytest.mark.slow),
        pytest.param({"feature_losses": {"logit_distillation": 1.0}}, marks=pytest.mark.slow),
        pytest.param({"compression": "int8", "gossip_rate": 0.5}, marks=pytest.mark.slow),
    ],
)
def test_without_clipping_and_noise_the_step_is_the_plain_one(options):
    step, state = start(privacy=mechanism(clip=1e6), **options)
    private, private_metrics = step(state, BATCH)
    step, state = start(**options)
    plain, metrics = step(state, BATCH[:3])
    np.testing.assert_allclose(flat(private.params), flat(plain.params), atol=1e-5)
    for name in ("cross_entropy", "losses", "correct", "samples"):
        actual, expected = (jax.tree.leaves(getattr(m, name)) for m in (private_metrics, metrics))
        np.testing.assert_allclose(actual, expected, atol=1e-5)


def test_one_example_moves_only_its_agent_and_only_by_its_clipping_norm():
    def coupling(params, x):
        return apply_fn(params, x + x.sum(axis=0, keepdims=True))

    private = mechanism(noise_multiplier=1.0, clip=0.01)
    step, state = start(coupling, privacy=private, lambda_m=1.0, class_weights=[1, 2, 4])
    mask, inputs = BATCH.mask.copy(), X.copy()
    mask[1, 2], inputs[1, 2] = False, 0
    without, _ = step(state, BATCH._replace(mask=mask, inputs=inputs))
    change = np.linalg.norm(flat(step(state, BATCH)[0].params) - flat(without.params), axis=1)
    weight = [1, 2, 4][Y[1, 2]] / 4
    np.testing.assert_allclose(change, [0, 0.01 * weight / 6, 0, 0], atol=1e-6)

    # An example that is not finite must neither spread nor make the trainer stop or skip the step.
    inputs[1, 2] = np.nan
    poisoned, metrics = step(state, BATCH._replace(inputs=inputs))
    np.testing.assert_array_equal(flat(poisoned.params), flat(without.params))
    assert np.isfinite(metrics.cross_entropy).all() and np.isfinite(metrics.gradient_norm).all()


METHODS = {name: {"algorithm": name} for name in algorithms.REGISTRY} | {
    "ccl": {"algorithm": "qg-dsgdm-n", "lambda_m": 0.1},
    "recommended": ccl_jax.recommended(steps=9),
}


@pytest.mark.parametrize("method", METHODS)
def test_every_method_reads_the_data_only_through_the_private_gradient(method):
    """With a negligible clipping norm, other data must give the same state and the same traffic."""
    options = {"learning_rate": 0.01} | METHODS[method]
    name = options["algorithm"]
    if "schedule_steps" in algorithms.get(name).hyperparameters:
        options["hyperparameters"] = {"schedule_steps": 9}
    graph = ccl_jax.graphs.make(
        {"relaysgd": "chain", "fedavg": "star"}.get(name, "ring"), 4, weights="lazy"
    )
    private = mechanism(noise_multiplier=1e20, clip=1e-20)
    try:
        init, step = ccl_jax.make_train_step(apply_fn, graph, privacy=private, **options)
    except ValueError as error:
        assert "cross-gradients" in str(error) and algorithms.get(name).make().combine
        return
    step, results = jax.jit(step), []
    for batch in (BATCH, BATCH._replace(inputs=-X, labels=2 - Y, mask=Y > 0)):
        state = init(PARAMS, X[0])
        for _ in range(3):
            state, metrics = step(state, batch)
        results.append(jax.tree.leaves((state._replace(key=()), metrics.traffic)))
    for first, second in zip(*results, strict=True):
        np.testing.assert_array_equal(first, second)
    assert np.abs(flat(state.params) - flat(init(PARAMS, X[0]).params)).max() > 0


@pytest.mark.slow
def test_dropout_and_constant_state_of_an_nnx_model_work_on_several_devices():
    class Net(nnx.Module):
        def __init__(self, rngs):
            self.shift = nnx.Variable(jnp.ones((1, 5)))
            self.dropout = nnx.Dropout(0.5, rngs=rngs)
            self.head = nnx.Linear(5, 3, rngs=rngs)

        def __call__(self, x):
            return x, self.head(self.dropout(x + self.shift[...]))

    model, params, model_state = ccl_jax.from_nnx(Net(nnx.Rngs(0)))
    private = mechanism(noise_multiplier=1.0)
    init, step = ccl_jax.make_train_step(model, RING, optax.sgd(1.0), privacy=private)
    state = init(params, X[0], model_state)
    sharded = ccl_jax.shard_step(step, 2)
    expected, actual = (flat(jax.jit(fn)(state, BATCH)[0].params) for fn in (step, sharded))
    np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"lambda_d": 0.1}, "data-variant loss .* sends class sums"),
        ({"feature_losses": {"prototype": 0.1}}, "sends class sums"),
        ({"feature_losses": {"decorrelation": 0.1}}, "combines the examples"),
        ({"measure_heterogeneity": True}, "sends class sums"),
        ({"sam_rho": 0.1}, "SAM cannot"),
        ({"algorithm": "ngc", "learning_rate": 0.1}, "cross-gradients"),
    ],
)
def test_the_library_refuses_what_is_not_covered(options, reason):
    with pytest.raises(ValueError, match=reason):
        start(privacy=mechanism(), **options)


def test_batches_and_steps_must_both_be_private():
    step, state = start(privacy=mechanism())
    with pytest.raises(ValueError, match="requires Poisson sampling"):
        step(state, (X, Y))
    _, plain = ccl_jax.make_train_step(apply_fn, RING, optax.sgd(1.0))
    with pytest.raises(ValueError, match="adds no noise"):
        plain(state, BATCH)


@pytest.mark.filterwarnings("ignore:Batch norm uses the statistics")
def test_batch_norm_in_a_model_of_the_user_is_refused():
    class Net(nn.Module):
        @nn.compact
        def __call__(self, x, train=False):
            x = nn.BatchNorm(use_running_average=not train)(x)
            return x, nn.Dense(3)(x)

    shapes = jax.eval_shape(Net().init, jax.random.key(0), X[0])
    variables = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), shapes)
    model, params, model_state = ccl_jax.from_linen(Net(), variables)
    init, step = ccl_jax.make_train_step(model, RING, optax.sgd(1.0), privacy=mechanism())
    with pytest.raises(ValueError, match="Batch norm cannot"):
        jax.eval_shape(step, jax.eval_shape(init, params, X[0], model_state), BATCH)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"lambda_d": 0.1}, "Pass lambda_d=0"),
        ({"feature_loss": ("prototype:1",)}, "sends class sums"),
        ({"norm": "batch"}, "Batch norm cannot"),
        ({"sam_rho": 0.1}, "Remove `sam_rho`"),
        ({"algorithm": "cga"}, "cross-gradients"),
        ({"measure_heterogeneity": True}, "sends class sums"),
        ({"on_divergence": "rollback"}, "repeated steps"),
        ({"batch_devices": 2}, "Remove `batch_devices`"),
        ({"dp_sample_rate": 1e-9}, "less than one"),
        ({"dp_epsilon": None, "dp_clip": 2}, "`dp_clip` has no effect"),
    ],
)
def test_the_trainer_refuses_what_is_not_covered(settings, reason):
    with pytest.raises(ValueError, match=reason):
        ccl_jax.prepare(ccl_jax.Config(**{"dp_epsilon": 3, **settings}))


class Linear(nn.Module):
    num_classes: int
    dtype: object

    @nn.compact
    def __call__(self, images):
        x = images.reshape(len(images), -1)
        return x, nn.Dense(self.num_classes, kernel_init=nn.initializers.zeros)(x)


@pytest.fixture
def config(registries, tmp_path):
    ccl_jax.models.register("private-linear")(Linear)
    return ccl_jax.Config(
        model="private-linear",
        agents=2,
        devices=1,
        algorithm="dsgd",
        weight_decay=0,
        epochs=1,
        dp_epsilon=1,
        dp_sample_rate=1,
        dp_secret=False,
        figures=False,
        compile_cache=None,
        workdir=str(tmp_path / "run"),
    )


def test_a_run_adds_the_noise_that_it_reports_and_cannot_be_extended(config, capsys):
    """At this epsilon, the noise is far larger than the sum of the clipped gradients."""
    config = config.replace(dp_epsilon=0.01, dp_clip=2, epochs=4, schedule="constant")
    config = config.replace(train_samples=40, batch_size=4, algorithm="isolated", momentum=0)
    result = ccl_jax.train(config)
    reported = result["privacy"]
    assert 0.0099 < reported["epsilon"] <= 0.01 and reported["steps"] == result["steps"] == 4
    assert not reported["secret"] and "is not private" in capsys.readouterr().err
    expected = config.lr * reported["noise_multiplier"] * 2 * np.sqrt(4) / 20
    # The standard error is 2%.
    assert np.std(result.params["Dense_0"]["kernel"]) == pytest.approx(expected, rel=0.06)
    with pytest.raises(ValueError, match=r"spends its privacy budget \(epsilon 0.01\) in 4 epochs"):
        ccl_jax.prepare(config.replace(resume=True, epochs=5))
    with pytest.raises(ValueError, match="began as a simulation"):
        privacy.with_secret(ccl_jax.prepare(config.replace(resume=True)))


def test_a_site_draws_secret_items_for_its_own_agents(config):
    run = ccl_jax.prepare(config, with_own_constants(datasets.load("digits")))
    assert run.dataset.mean == (np.mean(IMAGENET_MEAN),)  # Not the mean of the training images.

    def item(run):
        return next(feeding.make_feed(run, here=[1]).epoch(1))

    secret = privacy.with_secret(run)
    assert secret.privacy.describe().startswith("Training is differentially private")
    assert {x.shape[0] for x in jax.tree.leaves(item(secret))} == {1}
    assert (item(run).noise_key == item(run).noise_key).all()
    assert (item(secret).noise_key != item(secret).noise_key).any()
    empty = privacy.without_data(item(run))
    assert not any(x.any() for x in empty.data) and (empty.noise_key == item(run).noise_key).all()


def test_a_run_that_began_with_secret_noise_stays_secret(config, tmp_path):
    assert ccl_jax.train(config.replace(dp_secret=True))["privacy"]["secret"]
    other = config.replace(workdir=str(tmp_path / "other"))
    ccl_jax.execute(privacy.with_secret(ccl_jax.prepare(other)))
    assert ccl_jax.prepare(other.replace(resume=True)).privacy.secret


@pytest.mark.slow
def test_a_secret_run_differs_every_time_and_can_be_resumed(config, tmp_path):
    kernels = []
    for name in ("first", "second"):
        run = privacy.with_secret(ccl_jax.prepare(config.replace(workdir=str(tmp_path / name))))
        assert ccl_jax.execute(run)["privacy"]["secret"]
        kernels.append(ccl_jax.load_run(tmp_path / name).agents["params"]["Dense_0"]["kernel"])
    assert (kernels[0] != kernels[1]).all()
    resumed = privacy.with_secret(ccl_jax.prepare(run.config.replace(resume=True)))
    assert ccl_jax.execute(resumed) == json.loads((tmp_path / "second/summary.json").read_text())


@pytest.mark.slow
def test_a_simulation_does_not_depend_on_devices_chunks_or_interruptions(config, tmp_path):
    config = config.replace(dp_sample_rate=None, batch_size=200, epochs=2, augment="flip-crop")
    config = config.replace(feature_shift=("rotation:0.1",), on_divergence="skip")
    expected = ccl_jax.train(config).params["Dense_0"]["kernel"]
    other = config.replace(workdir=str(tmp_path / "other"), devices=2, chunk_steps=1)
    run, calls = ccl_jax.prepare(other), iter(range(100))
    run.directory.create(
        vars(run.config) | {"made_with": {"format": 2, "data": run.inputs["data"]}}
    )
    with pytest.raises(trainer.Stopped):
        trainer._train(run, stop=lambda: 2 * (next(calls) > 4))
    assert 0 < json.loads(next(tmp_path.glob("other/**/progress.json")).read_text())["step"] < 8
    actual = ccl_jax.train(other.replace(resume=True)).params["Dense_0"]["kernel"]
    np.testing.assert_allclose(actual, expected, atol=1e-6)
