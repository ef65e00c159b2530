"""Models: every one returns (features, logits), and is written for one agent.

    model = make("resnet20", num_classes=10)
    params, model_state = init(model, jax.random.key(0), (32, 32, 3))
    features, logits = apply_eval(model, params, model_state, images)

features [batch, F] are the input of the last linear layer, `head`; logits are [batch, classes];
both are float32 whatever the compute type. Any flax.linen module with such a result works in the
models' place; it need not know `train`. Training code vmaps these functions over a leading agents
axis.

`_calls` initializes and applies a model, `_registry` builds one by name, and `_built_in` lists them.
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax._core.plain_layers import plain_layers
    from ccl_jax.models._built_in import MODELS, forward_bytes, make, register, shapes
    from ccl_jax.models._calls import (
        _name,
        _train,
        apply_eval,
        apply_train,
        for_evaluation,
        has_modes,
        init,
        is_built_in,
        mode_problems,
        shared_by_runs,
    )
    from ccl_jax.models._registry import is_torch_class
    from ccl_jax.models.convert import from_torch_weights, to_torch
    from ccl_jax.models.norm import NORMS
    from ccl_jax.models.pretrained import load_pretrained
    from ccl_jax.models.resnet import cifar_resnet

__all__ = [
    "apply_eval",
    "apply_train",
    "load_pretrained",
    "make",
    "plain_layers",
    "register",
    "shapes",
]


lazy.attach(__name__, optional=("hub", "preprocessing", "vit"))
