"""Compressed messages: sign, top-k and 8-bit quantization, and error feedback.

A compressor turns one message tensor into what its receiver reconstructs, and knows how many bytes
that takes on the wire. Error feedback (Karimireddy et al., arXiv:1901.09847) adds what was lost in one
message to the next. `register` adds a user's compressor.
"""

import math
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp

from ccl_jax._core.names import check_free, look_up_own
from ccl_jax.network import _custom_compressor, _layouts, low_bit

if TYPE_CHECKING:
    from ccl_jax.network._layouts import Layout, Shape

PyTree = Any


class Compressor(NamedTuple):
    """A way to make messages smaller.

    Attributes:
      name: What to call it.
      compress: `compress(x [size]) -> [size]`, what the receiver sees of one tensor.
      wire_bytes: `wire_bytes(size) -> int`, bytes that one tensor of float32 takes.
    """

    name: str
    compress: Callable[[jax.Array], jax.Array]
    wire_bytes: Callable[[int], int]

    def __call__(self, tree: PyTree, lead: int) -> PyTree:
        """Compresses every message of a tree.

        Args:
          tree: Leaves whose first `lead` axes number the messages.
          lead: 1 for one message an agent, 2 for one a neighbour.
        """

        def each(x: jax.Array) -> jax.Array:
            if x.size == 0:
                return x
            return jax.vmap(self.compress)(x.reshape(math.prod(x.shape[:lead]), -1)).reshape(
                x.shape
            )

        return jax.tree.map(each, tree)

    def message_bytes(self, tree: PyTree, lead: int) -> int:
        """Bytes of one message of a tree (see `__call__`)."""
        sizes = [math.prod(x.shape[lead:]) for x in jax.tree.leaves(tree)]
        return sum(self.wire_bytes(size) for size in sizes if size)

    def default_layout(self, shape: "Shape") -> "Layout":
        """An array that is not known to be a parameter is compressed as a whole."""
        return _layouts.whole(shape)

    def compress_pieces(self, x: jax.Array, layout: "Layout", lead: int) -> jax.Array:
        """Compresses each piece of an array separately, such as each layer of a stack."""
        if layout.pieces == 1:
            return self(x, lead)
        return layout.join(self(layout.split(x, lead), lead + 1), x.shape, lead)

    def piece_bytes(self, layout: "Layout", dtype: Any) -> int:
        """Returns the size of one compressed piece."""
        return self.message_bytes(jax.ShapeDtypeStruct(layout.piece_shape, dtype), lead=0)


Compression: TypeAlias = "Compressor | low_bit.Codec | _custom_compressor.CustomCompressor | None"
"""The result of `make`: a built-in compressor, a code for sums, a user's compressor, or none."""


def feedback(
    compressor: Callable[[PyTree, int], PyTree], tree: PyTree, error: PyTree, lead: int
) -> tuple[PyTree, PyTree]:
    """Compresses with error feedback: z = x + e; sends s = C(z); e <- z - s.

    Args:
      compressor: C.
      tree: x, the messages.
      error: e, like tree; zeros at first.
      lead: As in `Compressor.__call__`.

    Returns:
      s and the new e.
    """
    z = jax.tree.map(jnp.add, tree, error)
    sent = compressor(z, lead)
    return sent, jax.tree.map(jnp.subtract, z, sent)


def _sign(x: jax.Array) -> jax.Array:
    return jnp.sign(x) * jnp.abs(x).mean()


def _quantize(x: jax.Array) -> jax.Array:
    scale = jnp.abs(x).max() / 127
    # Nothing to send, or so little that a step would be no normal number and is flushed to 0.
    steps = jnp.where(scale >= jnp.finfo(x.dtype).tiny, x / scale, 0.0)
    return jnp.round(steps) * scale


def largest(x: jax.Array, count: int) -> jax.Array:
    """x `[size]` with all but `count` entries of largest magnitude set to 0."""
    places = jax.lax.top_k(jnp.abs(x), count)[1]
    return jnp.zeros_like(x).at[places].set(x[places])


def top_k(fraction: float) -> Compressor:
    """Keeps the entries of largest magnitude: 4 bytes for each value and 4 for its place.

    Args:
      fraction: Share of the entries that is kept, in (0, 1]; at least one is.

    Raises:
      ValueError: The fraction is out of range.
    """
    if not 0 < fraction <= 1:
        raise ValueError(f"top-k keeps the fraction {fraction}; it must be in (0, 1]")
    kept = lambda size: max(1, round(fraction * size))
    return Compressor(
        f"top-k:{fraction:g}",
        lambda x: largest(x, kept(x.size)),
        lambda size: 8 * kept(size),
    )


# One bit an entry and the mean magnitude; one byte an entry and the scale.
SIGN = Compressor("sign", _sign, lambda size: -(-size // 8) + 4)
INT8 = Compressor("int8", _quantize, lambda size: size + 4)

_BUILDERS: dict[str, Callable[[str], Compression]] = {
    "none": lambda option: None,
    "sign": lambda option: SIGN,
    "int8": lambda option: INT8,
    "int4": lambda option: low_bit.Codec(4),
    "int2": lambda option: low_bit.Codec(2),
    "top-k": lambda option: top_k(_fraction(option)),
}


NAMES = tuple(_BUILDERS)

REGISTRY: dict[str, "_custom_compressor.Registration"] = {}
"""The compressors that users have registered."""


def register(name: str, *, summary: str, reference: str = "") -> Callable[..., Any]:
    """Registers a compressor under a name, for `make_train_step`, `Config` and the commands.

    The decorated function returns two functions:

    - `compress(x, key)` maps a vector `[size]` to the vector that the receiver reconstructs. `x` is one
      array of one agent's message, or one layer of a stacked array. The random key follows the seed,
      and differs between steps, agents, messages and arrays. It does not depend on the number of
      devices.
    - `wire_bytes(size)` returns the number of bytes that are sent for such a vector. It is rounded up.

    Agents compress the difference between a value and their neighbours' copy of it, so the next message
    corrects the error of this one. The error must therefore be smaller than `x` on average. Do not scale
    rand-k by `1 / fraction`, and divide the result of any other unbiased compressor, such as QSGD, by
    one plus its relative variance. The first difference is zero. If `compress` returns NaN for a zero
    vector, for example because it divides by a norm, the message is zero.

    The arguments of the decorated function are the compressor's options. They follow the name in their
    order, separated by colons, as in "rand-k:0.1". Each is converted to the type of its annotation or
    default: `int`, `float`, `bool` or `str`. Without such a type, it is a number.

    A registered compressor applies to messages between neighbours. `tree-all-reduce`, `diloco` and
    sites, whether real or simulated, refuse it.

    Args:
      name: The name of the compressor, without options.
      summary: One line that describes it.
      reference: Its citation.

    Returns:
      A decorator that returns the function unchanged.

    Raises:
      ValueError: If the name is invalid, or another module has registered it.

    Example:
      >>> @ccl_jax.network.compression.register("rand-k", summary="random entries")
      ... def rand_k(count: int):
      ...     def compress(x, key):
      ...         return jnp.where(jax.random.permutation(key, x.size) < count, x, 0)
      ...     return compress, lambda size: 8 * min(count, size)
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> init, step = ccl_jax.make_train_step(
      ...     lambda w, x: (x, x @ w), ring, "choco-sgd", learning_rate=0.1, compression="rand-k:5"
      ... )
    """
    if not isinstance(name, str) or not re.fullmatch(r"[^\s:,]+", name):
        raise ValueError(
            f"The name of a compressor is {name!r:.40}. Use a name without colons, commas or spaces, "
            "such as 'rand-k'. The arguments of the decorated function define its options."
        )

    def enter(build: Callable[..., Any]) -> Callable[..., Any]:
        if not callable(build):
            raise ValueError(
                f"The builder of compressor {name} is {build!r:.40}. Register a function that returns "
                "compress(x, key) and wire_bytes(size)."
            )
        builders = _BUILDERS | {key: entry.build for key, entry in REGISTRY.items()}
        check_free("compressor", name, build.__module__, builders)
        REGISTRY[name] = _custom_compressor.Registration(name, build, summary, reference)
        return build

    return enter


def make(name: str) -> Compression:
    """A compressor by name: "none", "sign", "int8", "top-k:0.01" with the fraction kept, or a user's.

    "int4" and "int2" apply only to `Round.tree_sum`.

    Raises:
      ValueError: Unknown name, or invalid options, such as top-k without a fraction in (0, 1].
    """
    kind, _, option = name.partition(":")
    entry: Any = look_up_own("compression", kind, {**_BUILDERS, **REGISTRY})
    return entry.make(name) if kind in REGISTRY else entry(option)


def _fraction(option: str) -> float:
    try:
        return float(option)
    except ValueError:
        raise ValueError(
            f"top-k needs the fraction of entries to keep, but got {option!r}. Write, for example, "
            "top-k:0.01."
        ) from None
