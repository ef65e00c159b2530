"""A guarantee for groups of examples, such as the images of a patient."""

import jax
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.privacy import Mechanism, _accounting

pytest.importorskip("dp_accounting")

# Agent 0 has patients with 1, 2 and 6 images, and agent 1 has one patient with 3 images.
GROUPS = np.array(list("cabcbcccc" + "ddd"))
SHARDS = [np.arange(9), np.arange(9, 12)]
NUMBERS = np.arange(12)


def mechanism(**options):
    defaults = {"noise_multiplier": 0.0, "steps": 1, "dataset_size": 3, "secret": False}
    return Mechanism(**defaults | options)


def test_groups_are_sampled_as_a_whole_and_large_ones_in_random_subsets():
    private = mechanism(group_size=4, sampling_rate=0.5, steps=2000)
    seen = np.zeros((2000, 12), bool)
    batches = ccl_jax.private_batches(NUMBERS, NUMBERS, SHARDS, private, groups=GROUPS)
    for step, batch in enumerate(batches):
        rows, masks = batch.inputs.reshape(-1, 4), batch.mask.reshape(-1, 4)
        names = [set(GROUPS[row[mask]]) for row, mask in zip(rows, masks, strict=True)]
        assert max(map(len, names)) <= 1 and sum(map(len, names)) == len(set().union(*names))
        seen[step, batch.inputs[batch.mask]] = True
    for name, used in {"a": 1, "b": 2, "c": 4, "d": 3}.items():
        assert set(seen[:, name == GROUPS].sum(axis=1)) == {0, used}
    # The standard error is 0.011.
    np.testing.assert_allclose(seen.mean(axis=0), np.where(GROUPS == "c", 1 / 3, 1 / 2), atol=0.04)


@pytest.mark.parametrize("clip", [0.05, 0.5, 100.0])
def test_the_step_clips_the_mean_gradient_of_each_group(clip):
    rng = np.random.default_rng(0)
    x, y = np.float32(rng.normal(size=(12, 5))), np.float32(rng.normal(size=12))
    private = mechanism(group_size=6, clip=clip)
    init, step = ccl_jax.make_train_step(
        lambda w, x: x @ w,
        np.eye(2),
        optax.sgd(1.0),
        privacy=private,
        loss_fn=lambda predictions, targets: (predictions - targets) ** 2 / 2,
    )
    (batch,) = ccl_jax.private_batches(x, y, SHARDS, private, groups=GROUPS)
    state, metrics = jax.jit(step)(init(np.zeros(5, np.float32), x[:1]), batch)

    def clipped(name):
        gradient = (-y[:, None] * x)[name == GROUPS].mean(axis=0)
        return gradient * min(1, clip / np.linalg.norm(gradient))

    expected = [-sum(map(clipped, names)) / 3 for names in ("abc", "d")]
    np.testing.assert_allclose(state.params, expected, rtol=1e-5, atol=1e-7)
    np.testing.assert_allclose(metrics.loss, [np.mean(y[s] ** 2) / 2 for s in SHARDS], rtol=1e-5)


def test_the_noise_depends_on_the_number_of_groups_and_not_on_their_size():
    options = {"steps": 10, "dataset_size": 500, "sampling_rate": 0.2}
    single = ccl_jax.privacy.calibrate(3.0, **options)
    grouped = ccl_jax.privacy.calibrate(3.0, **options, group_size=7)
    assert grouped.noise_multiplier == single.noise_multiplier
    assert grouped.padded_batch_size == 7 * single.padded_batch_size
    assert "for each patient" in grouped.describe()


def test_the_epsilon_of_several_images_is_that_of_less_noise():
    private = ccl_jax.privacy.calibrate(3.0, steps=50, dataset_size=100)
    louder = Mechanism(noise_multiplier=private.noise_multiplier / 10, steps=50, dataset_size=100)
    scaled = _accounting.scaled_epsilon(private.epsilon(), private.delta, 10)
    assert scaled == pytest.approx(louder.epsilon(), rel=1e-6) and round(scaled) == 56


@pytest.mark.parametrize(
    "options, groups, message",
    [
        ({"group_size": 2}, None, "pass both"),
        ({}, GROUPS, "pass both"),
        ({"group_size": 2, "dataset_size": 2}, GROUPS, "3 groups.*dataset_size=3"),
        ({"group_size": 2}, GROUPS[:5], "one group per label"),
        ({"group_size": 2}, np.array(list("cabcbccccdda")), "group a has samples at 2 agents"),
    ],
)
def test_groups_that_do_not_fit_the_mechanism_are_refused(options, groups, message):
    with pytest.raises(ValueError, match=message):
        ccl_jax.private_batches(NUMBERS, NUMBERS, SHARDS, mechanism(**options), groups=groups)
