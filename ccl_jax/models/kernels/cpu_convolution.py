"""One agent's convolution on a CPU, and its derivatives, in forms that XLA computes fast.

XLA comes near the rate of a matrix product at a plain convolution to 32 features or more. At others, and
at what JAX makes of derivatives, it is 2 to 70 times slower, most of all inside of a loop. So here

*   few features are computed for several neighbouring outputs of a row at once,
*   the gradient by the images is a plain convolution with the reversed kernel; if there are strides, a
    sum of matrix products, one for each place of the kernel,
*   in the gradient by the kernel channels take the place of images, for a few images at a time; it is
    matrix products, too, if there are strides and many channels,
*   a 1 x 1 kernel has one place, so all three are one matrix product,
*   3 x 3 kernels of 16 channels or more take fewer products (`ccl_jax.models.kernels.winograd`),
*   a depthwise convolution is a sum of products of shifted images.
"""

import functools
import operator
from collections.abc import Callable, Iterable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.models.kernels import winograd

DIMENSIONS = ("NHWC", "HWIO", "NHWC")

# Numbers of images whose layout is changed at a time: with their gradients they fit in a core's cache.
AT_A_TIME = 2**16
# So many images at a time at least; fewer would fill no vectors.
FEWEST_IMAGES = 4
# XLA has its fast code for more channels than that, in or out.
_FEW_CHANNELS = 16
# From so many on, strided gradients by the kernel are fastest as products, one for each of its places.
_MANY_CHANNELS = 64


class Window(NamedTuple):
    """How a kernel is moved.

    Attributes:
        strides: Steps in H and W.
        padding: Zeros before and after, in H and W; fewer than none cut pixels off.
        groups: Groups of channels that do not see each other.
    """

    strides: tuple[int, int]
    padding: tuple[tuple[int, int], tuple[int, int]]
    groups: int = 1


def plain(window: Window, images: jax.Array, kernel: jax.Array) -> jax.Array:
    """The convolution as JAX has it: `[batch, H, W, C]` -> `[batch, H', W', features]`."""
    return jax.lax.conv_general_dilated(
        images,
        kernel,
        window.strides,
        window.padding,
        dimension_numbers=DIMENSIONS,
        feature_group_count=window.groups,
    )


def forward(window: Window, images: jax.Array, kernel: jax.Array) -> jax.Array:
    """The same as `plain`."""
    if _is_depthwise(window, kernel):
        shifted = _shifted(window, (kernel.shape[0], kernel.shape[1]), images)
        weights = kernel.reshape(len(shifted), 1, 1, 1, -1)
        return _sum(x * own for x, own in zip(shifted, weights, strict=True))
    if window.groups > 1:
        return _by_group(forward, window, images, kernel)
    if kernel.shape[:2] == (1, 1):
        return _shifted(window, (1, 1), images)[0] @ kernel[0, 0]
    if _is_in_tiles(window, images, kernel.shape):
        return winograd.forward(window.padding, images, kernel)
    width = images.shape[2] + sum(window.padding[1]) - kernel.shape[1] + 1
    # From few channels, more features are still faster.
    outputs = outputs_at_once(window, width, kernel.shape, 32 if kernel.shape[2] % 8 == 0 else 64)
    if outputs == 1:
        return _convolve(window, images, kernel)
    # The kernel is laid at as many places of a row, and moves in steps of as many.
    sides = [(i, outputs - 1 - i) for i in range(outputs)]
    places = [jnp.pad(kernel, [(0, 0), side, (0, 0), (0, 0)]) for side in sides]
    strided = window._replace(strides=(1, outputs))
    wide = _convolve(strided, images, jnp.concatenate(places, axis=-1))
    return wide.reshape(*wide.shape[:2], -1, kernel.shape[-1])


@jax.named_scope("by_image")
def by_image(
    window: Window, image: tuple[int, int], gradient: jax.Array, kernel: jax.Array
) -> jax.Array:
    """The gradient by the images, `[batch, *image, C]`.

    Args:
        window: Of the convolution.
        image: Height and width of the images.
        gradient: By the result, [batch, H', W', features].
        kernel: [height, width, C / groups, features].
    """
    depthwise = _is_depthwise(window, kernel)
    if window.groups > 1 and not depthwise:
        by_group = lambda window, *given: by_image(window, image, *given)
        return _by_group(by_group, window, gradient, kernel)
    images = jax.ShapeDtypeStruct((len(gradient), *image, kernel.shape[2]), gradient.dtype)
    if _is_in_tiles(window, images, kernel.shape):
        return winograd.by_image(window.padding, gradient, kernel)
    # If the result is much smaller than the images, the reversed convolution would mostly read zeros.
    shrinks = kernel.shape[2] > _FEW_CHANNELS and np.prod(image) > 1.5 * np.prod(
        gradient.shape[1:3]
    )
    if depthwise or shrinks or window.strides != (1, 1) or kernel.shape[:2] == (1, 1):
        return _by_place(window, image, gradient, kernel, depthwise)
    padding = [
        (side - 1 - before, pixels - results + before)
        for side, pixels, results, (before, _) in zip(
            kernel.shape, image, gradient.shape[1:3], window.padding, strict=False
        )
    ]
    # XLA would make of it the slow convolution that JAX makes.
    reversed_kernel = jnp.flip(kernel, (0, 1)).swapaxes(2, 3)
    gradient, reversed_kernel = jax.lax.optimization_barrier((gradient, reversed_kernel))
    return forward(Window((1, 1), (padding[0], padding[1])), gradient, reversed_kernel)


def _by_place(
    window: Window, image: tuple[int, int], gradient: jax.Array, kernel: jax.Array, depthwise: bool
) -> jax.Array:
    """`by_image` as a sum over the places of the kernel: each gives a part to pixels a stride apart."""

    def part(*place: int) -> jax.Array:
        around = [(0, 0, 0)]
        for at, (before, _), stride, pixels, results in zip(
            place, window.padding, window.strides, image, gradient.shape[1:3], strict=True
        ):
            first, last = at - before, at - before + (results - 1) * stride
            around.append((first, pixels - 1 - last, stride - 1))
        weights = kernel[place]
        found = gradient * weights[None, None] if depthwise else gradient @ weights.T
        return jax.lax.pad(found, jnp.zeros((), found.dtype), [*around, (0, 0, 0)])

    return _sum(part(i, j) for i in range(kernel.shape[0]) for j in range(kernel.shape[1]))


@jax.named_scope("by_kernel")
def by_kernel(
    window: Window, size: tuple[int, int], images: jax.Array, gradient: jax.Array
) -> jax.Array:
    """The gradient by the kernel, `[*size, C / groups, features]`.

    Args:
        window: Of the convolution.
        size: Height and width of the kernel.
        images: [batch, H, W, C].
        gradient: By the result, [batch, H', W', features].
    """
    if window.groups == images.shape[-1] == gradient.shape[-1]:
        return _depthwise_kernel_gradient(window, size, images, gradient)
    if window.groups > 1:
        by_group = lambda window, *given: by_kernel(window, size, *given)
        return _by_group(by_group, window, images, gradient)
    if size == (1, 1) or (window.strides != (1, 1) and images.shape[-1] >= _MANY_CHANNELS):
        flat = lambda x: x.reshape(-1, x.shape[-1])
        products = [flat(x).T @ flat(gradient) for x in _shifted(window, size, images)]
        return jnp.stack(products).reshape(*size, *products[0].shape)
    if _is_in_tiles(window, images, (*size, images.shape[-1], gradient.shape[-1])):
        return winograd.by_kernel(window.padding, images, gradient)
    most = min(images.size // AT_A_TIME, len(images) // FEWEST_IMAGES)
    parts = max(n for n in range(1, max(most, 1) + 1) if len(images) % n == 0)
    return _sum(
        _by_kernel(window, size, *part)
        for part in zip(jnp.split(images, parts), jnp.split(gradient, parts), strict=True)
    )


def _depthwise_kernel_gradient(
    window: Window, size: tuple[int, int], images: jax.Array, gradient: jax.Array
) -> jax.Array:
    """Adds up the product of each output pixel's gradient with its input patch.

    One reduction per kernel position would copy the images, and compile a kernel, for each position.
    """
    batch, height, width, channels = gradient.shape
    padded = _pad(images, window.padding)
    dtype = jnp.promote_types(images.dtype, jnp.float32)

    def patch(x: jax.Array, corner: jax.Array, sides: tuple[int, int]) -> jax.Array:
        zero = jnp.zeros_like(corner[0])
        start, shape = (zero, corner[0], corner[1], zero), (batch, *sides, channels)
        return jax.lax.dynamic_slice(x, start, shape, allow_negative_indices=False).astype(dtype)

    def add_pixel(total: jax.Array, pixel: jax.Array) -> tuple[jax.Array, None]:
        inputs = patch(padded, pixel * np.array(window.strides, np.int32), size)
        return total + inputs * patch(gradient, pixel, (1, 1)), None

    pixels = np.indices((height, width), np.int32).reshape(2, -1).T
    zeros = jnp.zeros_like(gradient, dtype, shape=(batch, *size, channels))
    total, _ = jax.lax.scan(add_pixel, zeros, jnp.asarray(pixels))
    return total.sum(axis=0)[:, :, None].astype(images.dtype)


def _by_kernel(
    window: Window, size: tuple[int, int], images: jax.Array, gradient: jax.Array
) -> jax.Array:
    """The same of a few images, by a convolution in which channels take the place of images."""
    features = gradient.shape[-1]
    outputs = outputs_at_once(window, gradient.shape[2], (*size, images.shape[-1], features))
    gradient = gradient.reshape(*gradient.shape[:2], -1, outputs * features)
    steps = (window.strides[0], window.strides[1] * outputs)
    padding = [
        (before, side - 1 + (places - 1) * step + 1 - pixels - before)
        for side, places, step, pixels, (before, _) in zip(
            (size[0], size[1] + outputs - 1),
            gradient.shape[1:3],
            steps,
            images.shape[1:3],
            window.padding,
            strict=True,
        )
    ]
    wide = _convolve(
        Window((1, 1), (padding[0], padding[1])),
        images.transpose(3, 1, 2, 0),
        gradient.transpose(1, 2, 0, 3),
        steps,
    ).transpose(1, 2, 0, 3)
    of_output = jnp.split(wide, outputs, axis=-1)
    return _sum(part[:, i : i + size[1]] for i, part in enumerate(of_output))


def _convolve(
    window: Window, images: jax.Array, kernel: jax.Array, dilation: tuple[int, int] = (1, 1)
) -> jax.Array:
    """A convolution without groups, in a form for which XLA has fast code.

    That is for images that are no smaller than the kernel and the result, and for more than 16 channels.
    Other convolutions are computed by slower kernels.
    """
    padding, features = window.padding, kernel.shape[-1]
    for pixels, side, step, stride, around in zip(
        images.shape[1:3], kernel.shape, dilation, window.strides, padding, strict=False
    ):
        result = (pixels + sum(around) - (side - 1) * step - 1) // stride + 1
        if pixels < max(side, result):
            images, padding = _pad(images, padding), ((0, 0), (0, 0))
            images = jax.lax.optimization_barrier(images)  # XLA would take the padding back.
            break
    if max(kernel.shape[2:]) <= _FEW_CHANNELS:
        more = _FEW_CHANNELS + 1 - features
        kernel = jax.lax.optimization_barrier(jnp.pad(kernel, [(0, 0)] * 3 + [(0, more)]))
    return jax.lax.conv_general_dilated(
        images,
        kernel,
        window.strides,
        padding,
        rhs_dilation=dilation,
        dimension_numbers=DIMENSIONS,
    )[..., :features]


def _pad(images: jax.Array, padding: Iterable[tuple[int, int]]) -> jax.Array:
    """Zeros around the pixels; fewer than none cut pixels off."""
    around = [(0, 0, 0), *((*side, 0) for side in padding), (0, 0, 0)]
    return jax.lax.pad(images, jnp.zeros((), images.dtype), around)


def outputs_at_once(window: Window, width: int, kernel: tuple[int, ...], features: int = 32) -> int:
    """How many neighbouring outputs of a row are computed at once, so that they fill the vectors.

    That is (size + outputs - 1) / size times the arithmetic.

    Args:
        window: Of the convolution.
        width: Of its result at stride 1.
        kernel: Its shape, [height, width, C / groups, features].
        features: So many fill the vectors.

    Returns:
        A divisor of width.
    """
    if window.strides != (1, 1) or window.groups > 1 or kernel[1] < 3:
        return 1
    most = max(1, features // kernel[-1])
    return max(n for n in range(1, most + 1) if width % n == 0)


def _is_in_tiles(
    window: Window, images: jax.Array | jax.ShapeDtypeStruct, kernel: tuple[int, ...]
) -> bool:
    """Whether a convolution and its gradients are computed by `winograd`."""
    plain_window = window.strides == (1, 1) and window.groups == 1
    return plain_window and winograd.fits(window.padding, images.shape, kernel, images.dtype)


def _is_depthwise(window: Window, kernel: jax.Array) -> bool:
    return window.groups > 1 and kernel.shape[2] == 1 and kernel.shape[3] == window.groups


def _shifted(window: Window, size: tuple[int, int], images: jax.Array) -> list[jax.Array]:
    """For each place of a kernel the pixels that it meets, `[batch, H', W', C]`."""
    images = _pad(images, window.padding)
    (down, right), (height, width) = window.strides, images.shape[1:3]
    last = [height - size[0] + 1, width - size[1] + 1]
    return [
        images[:, y : y + last[0] : down, x : x + last[1] : right]
        for y in range(size[0])
        for x in range(size[1])
    ]


def _by_group(
    op: Callable[..., jax.Array], window: Window, first: jax.Array, second: jax.Array
) -> jax.Array:
    """`op` of each group of channels, one after another; the results lie side by side."""
    apart = lambda x: jnp.moveaxis(x.reshape(*x.shape[:-1], window.groups, -1), -2, 0)
    alone = window._replace(groups=1)
    found = jax.lax.map(lambda group: op(alone, *group), (apart(first), apart(second)))
    return jnp.moveaxis(found, 0, -2).reshape(*found.shape[1:-1], -1)


def _sum(parts: Iterable[jax.Array]) -> jax.Array:
    return functools.reduce(operator.add, parts)
