"""Fine-tuning of pretrained models in a run.

backbones        loads the model, and skips its frozen layers in training
activations      computes and caches the outputs of those layers
pinning          ties a run to one checkpoint
near_duplicates  finds test images that resemble training images

The trainer calls these modules for every model. They leave one that is not pretrained unchanged. The
architectures and the readers of their checkpoints are in `ccl_jax.models`.
"""

from ccl_jax._core import lazy

lazy.attach(__name__, optional=("activations", "near_duplicates"))
