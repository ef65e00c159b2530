"""Merges the settings of presets, flags, plans and tuning, and records the source of each value.

A later layer takes precedence over an earlier one. Each entry of `hparam` is a setting of its own, with
the key `hparam.NAME`. If a value is removed instead of replaced, the result has a note about it.
"""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from ccl_jax import algorithms
from ccl_jax._core import signatures
from ccl_jax.runs.summary import text_table

HPARAM = "hparam."

# These hyperparameters have their own flags, but not every algorithm accepts them.
_HYPERPARAMETER_FLAGS = ("momentum", "weight_decay", "gossip_rate")


class Layer(NamedTuple):
    """Settings from one source, such as "preset quick" or "methods.CCL"."""

    source: str
    settings: Mapping[str, Any]
    is_preset: bool = False


class Value(NamedTuple):
    """The value of one key, and the layer that set it. For `hparam.NAME`, it is `NAME=VALUE`."""

    key: str
    value: Any
    layer: Layer

    def __str__(self) -> str:
        return self.value if self.key.startswith(HPARAM) else f"{self.key}={self.value}"


@dataclasses.dataclass
class Resolved:
    """The result of `resolve`.

    Attributes:
      values: The effective value of each key.
      replaced: The values that a later layer has set again.
      notes: A sentence for each value that was removed.
      has_hparam: Whether any layer sets `hparam`, even to an empty list.
    """

    values: dict[str, Value] = dataclasses.field(default_factory=dict)
    replaced: list[Value] = dataclasses.field(default_factory=list)
    notes: list[str] = dataclasses.field(default_factory=list)
    has_hparam: bool = False

    @property
    def settings(self) -> dict[str, Any]:
        """The effective settings, as arguments of `Config`."""
        settings = {key: entry.value for key, entry in self.values.items()}
        hparam = tuple(settings.pop(key) for key in self.values if key.startswith(HPARAM))
        return settings | ({"hparam": hparam} if self.has_hparam else {})

    def is_effective(self, stated: Value) -> bool:
        """Whether the result has this value, from any layer."""
        return stated.key in self.values and self.values[stated.key].value == stated.value

    def explain(self) -> str:
        """Returns a table of the effective values, their sources and the values that they replace."""
        rows = []
        for key, entry in sorted(self.values.items()):
            replaced = [
                f"{old} from {old.layer.source}"
                for old in self.replaced
                if old.key == key and old.value != entry.value
            ]
            rows.append([str(entry), entry.layer.source, "; ".join(replaced)])
        return text_table(["setting", "source", "replaces"], rows, texts=3)


def resolve(layers: Sequence[Layer]) -> Resolved:
    """Merges layers, which are ordered from the lowest to the highest precedence."""
    resolved = Resolved()
    chosen = [layer.settings["algorithm"] for layer in layers if "algorithm" in layer.settings]
    algorithm = chosen[-1] if chosen else None
    for layer in layers:
        new_values = _values_of(layer)
        for key, inherited in list(resolved.values.items()):
            if key not in new_values and _is_removed(inherited, layer, algorithm):
                del resolved.values[key]
                # The name only describes the preset's method, and does not affect the run.
                if key != "method_name":
                    resolved.notes.append(
                        f"{inherited} from {inherited.layer.source} is not used with the "
                        f"algorithm and hyperparameters from {layer.source}."
                    )
        for key, new in new_values.items():
            # Reinsertion moves the key to the end. The order of `hparam` is part of a run's identity.
            old = resolved.values.pop(key, None)
            resolved.values[key] = new
            if old is not None:
                resolved.replaced.append(old)
                resolved.notes += _lost_entries(old, new)
        resolved.has_hparam |= "hparam" in layer.settings
    return resolved


def _values_of(layer: Layer) -> dict[str, Value]:
    settings = dict(layer.settings)
    for text in settings.pop("hparam", ()):
        name = text.partition("=")[0]
        if HPARAM + name in settings:
            raise ValueError(f"hparam {name} is given twice in {layer.source}. Remove one value.")
        settings[HPARAM + name] = text
    return {key: Value(key, value, layer) for key, value in settings.items()}


def _is_removed(inherited: Value, layer: Layer, algorithm: str | None) -> bool:
    """Whether a layer selects a method to which an inherited value does not apply."""
    key, origin = inherited.key, inherited.layer
    if origin.is_preset:
        switches = "algorithm" in layer.settings and algorithm != origin.settings.get("algorithm")
        if key == "method_name":
            return "algorithm" in layer.settings or "hparam" in layer.settings
        if key == "momentum" and _names_optimizer_without_momentum(layer):
            return True
        if key in _HYPERPARAMETER_FLAGS:
            return switches and not _accepts(algorithm, key)
        return switches and key.startswith(HPARAM)
    # Otherwise a user's value stays, so that a misspelled name is an error.
    if not key.startswith(HPARAM) or "hparam" not in layer.settings:
        return False
    if not layer.settings["hparam"]:
        return True
    name = key.removeprefix(HPARAM)
    if "algorithm" not in origin.settings:
        return not _accepts(algorithm, name)
    method = algorithms.base.find(algorithm) if algorithm else None
    is_shared = method is not None and name in method.hyperparameters
    return origin.settings["algorithm"] != algorithm and not is_shared


def _names_optimizer_without_momentum(layer: Layer) -> bool:
    entries = dict(text.partition("=")[::2] for text in layer.settings.get("hparam", ()))
    options = algorithms.optimizer_defaults(entries["optimizer"]) if "optimizer" in entries else {}
    return bool(options) and "momentum" not in options


def _accepts(algorithm: str | None, hyperparameter: str) -> bool:
    method = algorithms.base.find(algorithm) if algorithm else None
    if method is None or signatures.takes_any(method.build):
        return True
    return hyperparameter in method.hyperparameters


def _lost_entries(old: Value, new: Value) -> Iterable[str]:
    """Lists such as `feature_loss` are replaced as a whole, although a user may expect their union."""
    if not (isinstance(old.value, tuple) and new.value):
        return []
    names = {text.partition(":")[0] for text in new.value}
    return [
        f"{old.key}={text} from {old.layer.source} is replaced by the list in {new.layer.source}. "
        "To use both, add it to that list."
        for text in old.value
        if text.partition(":")[0] not in names
    ]
