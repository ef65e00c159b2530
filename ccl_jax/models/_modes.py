"""The arguments by which Flax modules distinguish training from evaluation."""

import inspect
from collections.abc import Callable
from typing import Any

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
