"""Defines string flags. Those that hold comma-separated lists accumulate when they are repeated."""

from collections.abc import Callable

from absl import flags

from ccl_jax.data.class_weights import BALANCED
from ccl_jax.data.sets import folders

# For each flag, whether a value is a list. Keywords and empty values replace the earlier value.
_IS_LIST: dict[str, Callable[[str], bool]] = {
    "data": lambda value: True,
    "skip": lambda value: True,
    "class_names": lambda value: True,
    "text_column": lambda value: True,
    "class_weights": lambda value: value != BALANCED,
    "labels": lambda value: folders.Layout(value).selects_files,
}


class _ListFlag(flags.Flag):
    """A flag for which `--skip=a --skip=b` equals `--skip=a,b`."""

    def parse(self, argument: str) -> None:
        values = (self.value, argument)
        if self.present and all(value and _IS_LIST[self.name](value) for value in values):
            entries = argument.split(",")
            earlier = [entry for entry in str(self.value).split(",") if entry not in entries]
            argument = ",".join([*earlier, *entries])
        super().parse(argument)


def define(name: str, default: str | None, text: str, flag_values: flags.FlagValues) -> None:
    """Like `absl.flags.DEFINE_string`."""
    kind = _ListFlag if name in _IS_LIST else flags.Flag
    flag: flags.Flag = kind(flags.ArgumentParser(), flags.ArgumentSerializer(), name, default, text)
    flags.DEFINE_flag(flag, flag_values)
