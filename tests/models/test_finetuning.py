"""Which parameters of a pretrained network are trained, and that frozen layers can be left out."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import traverse_util

from ccl_jax.models import finetuning
from ccl_jax.models.vit import ViT
from tests.support.tiny import drawn_variables

VIT = ViT(num_classes=3, patch_size=2, width=4, depth=3, heads=2, hidden=8, lora=2)
HEAD = {"head/bias", "head/kernel"}


@pytest.fixture(scope="module")
def variables():
    return drawn_variables(VIT, jnp.zeros((1, 4, 4, 3)))


@pytest.mark.parametrize(
    ("train", "trained"),
    [
        ("head", HEAD),
        ("lora:2", {"block0/lora_b", "block1/lora_b", "block2/lora_b"} | HEAD),
        ("lora:2:1", {"block2/lora_b"} | HEAD),
        ("lora-ab:2:1", {"block2/lora_a", "block2/lora_b"} | HEAD),
    ],
)
def test_what_is_trained(variables, train, trained):
    model = finetuning.fine_tune(VIT, variables, train, pixels=None)
    assert traverse_util.flatten_dict(model.start, sep="/").keys() == trained
    assert finetuning.rank(train) == (0 if train == "head" else 2)


def test_what_frozen_layers_make_of_images_is_enough_for_the_others(variables):
    model = finetuning.fine_tune(VIT, variables, "lora:2:1", pixels=None)
    assert model.frozen_layers == 3  # The embedding and two blocks.
    images = jax.random.normal(jax.random.key(1), (2, 4, 4, 3))
    trained = {"params": jax.tree.map(lambda x: x + 0.1, model.start)}
    below = jax.jit(VIT.clone(stop=3).apply)(variables, images)
    whole, above = jax.jit(model.apply), jax.jit(model.above().apply)
    for one, other in zip(whole(trained, images), above(trained, below), strict=True):
        np.testing.assert_allclose(one, other, atol=1e-6)


@pytest.mark.parametrize("train", ["lora:2:0", "lora:2:", "last:1:1", "lora-a:2", "head:1"])
def test_what_has_another_form_is_refused(train):
    with pytest.raises(ValueError, match=f"--train={train} is invalid. Use head, "):
        finetuning.rank(train)


def test_more_blocks_than_there_are_are_refused(variables):
    with pytest.raises(ValueError, match="--train=lora:2:4 selects more than the 3 blocks"):
        finetuning.fine_tune(VIT, variables, "lora:2:4", pixels=None)
