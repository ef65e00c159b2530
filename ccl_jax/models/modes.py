"""The arguments by which Flax modules distinguish training from evaluation."""

import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import Any

IsFrozen = Callable[[Sequence[Any]], bool]
"""Whether the layer with a given path, such as ("backbone", "norm"), is frozen."""

# The value of each argument in training mode.
IN_TRAINING = {
    "train": True,
    "training": True,
    "is_training": True,
    "deterministic": False,
    "use_running_average": False,
}


def mode_arguments(call: Callable[..., Any], train: bool) -> dict[str, bool]:
    """Returns the keyword arguments that select training or evaluation mode in a `__call__`."""
    accepted = inspect.signature(call).parameters
    return {name: value == train for name, value in IN_TRAINING.items() if name in accepted}


def nothing_frozen(path: Sequence[Any]) -> bool:
    """The `IsFrozen` of a model whose parameters are all trained."""
    return False


def evaluation_mode_problems(in_evaluation: dict[str, bool], fix: str) -> Iterator[str]:
    """Yields a warning if a whole module seems to have been left in evaluation mode.

    Args:
      in_evaluation: By path, whether each trained dropout or batch norm layer is in evaluation mode.
      fix: The call that selects training mode.
    """
    if in_evaluation and all(in_evaluation.values()):
        yield (
            f"All dropout and batch norm layers, such as {next(iter(in_evaluation))!r}, are in "
            f"evaluation mode, and stay in it during training. If you did not intend this, call {fix} "
            "first."
        )
