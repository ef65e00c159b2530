"""The form in which every source returns a pretrained model."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from flax import linen as nn

from ccl_jax.models.finetuning import Pixels


class Checkpoint(NamedTuple):
    """A pretrained model with its weights and its preprocessing.

    Attributes:
        module: A Linen module that maps normalized images `[batch, H, W, C]` to `(features, logits)`.
            It has the fields `num_classes` and `dtype`, and its last layer is called `head`.
        variables: `{"params": ...}`, and `"batch_stats"` if the module has them.
        image_size: The height and width of the images, in pixels.
        mean: The mean of each channel (red, green and blue, or grey), for pixels from 0 to 1.
        std: The standard deviation of each channel.
        class_names: The names of the classifier's classes, or () if they are unknown.
        checksum: The SHA-256 of the weights. If it is empty, it is computed when the model is loaded.
        library: "transformers" or "timm", the format in which the model is exported.

    Example:
        >>> module = ccl_jax.models.make("digits-cnn", num_classes=10)
        >>> variables = jax.jit(module.init)(jax.random.key(0), jnp.zeros((1, 8, 8, 1)))
        >>> checkpoint = ccl_jax.models.pretrained.Checkpoint(module, variables, 8, (0.5,), (0.5,))
    """

    module: nn.Module
    variables: Mapping[str, Any]
    image_size: int
    mean: tuple[float, ...]
    std: tuple[float, ...]
    class_names: tuple[str, ...] = ()
    checksum: str = ""
    library: str = "transformers"

    @property
    def pixels(self) -> Pixels:
        """The image size and the normalization that the model expects."""
        return Pixels(self.image_size, self.mean, self.std)
