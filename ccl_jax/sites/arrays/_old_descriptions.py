"""Migrates the program.json of formats 4 and 5, whose keys were phrases of error messages.

The texts in this module are stored data. They must not change when a message is reworded.
"""

import re
from collections.abc import Mapping
from typing import Any

from ccl_jax.runs.storage import formats

_KEYS = {
    "the kind of program": "program",
    "the algorithm": "algorithm_name",
    "the graph": "graph",
    "the form of a batch": "batch_form",
    "the list of shared values": "shared_names",
    "the use of validation": "has_validation",
    "the validation data": "validation_data",
    "the list of parameters": "parameter_names",
    "the dtypes of the parameters": "parameter_dtypes",
    "one of the frozen parameters": "frozen_parameters",
    "the initial model state": "initial_model_state",
    "the initial model of another site": "initial_models",
    "the random key": "random_key",
    "the initial optimizer state": "initial_optimizer_state",
    "the form of the optimizer state": "optimizer_state_form",
    "the model's computation": "model_function",
    "the learning rate": "rate_function",
    "the Optax optimizer": "optimizer_function",
    "the whole step, with its hyperparameters,": "step_function",
    "the whole step, with its optimizer and hyperparameters,": "step_function",
}

_ADDED_IN_5 = {
    "has_validation": False,
    "validate_every": None,
    "early_stopping": None,
    "share_validation": None,
}
_ADDED_IN_6 = {"validation_metrics": [], "best_metric": "loss", "best_mode": "min"}
_UNKNOWN_IN_4 = ["parameter_dtypes", "frozen_parameters", "optimizer_state_form"]
_OPTIONAL = ["initial_models", "validation_data"]


def migrate(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the content of a program.json in the current format."""
    if "the kind of program" not in stored["settings"]:
        return dict(stored)
    settings, computations, local = (
        {_key(phrase): value for phrase, value in stored.get(section, {}).items()}
        for section in ("settings", "computations", "local")
    )
    unknown = [key for key in _OPTIONAL if key not in settings | local]
    if formats.of(stored) == 4:
        settings = _ADDED_IN_5 | settings
        unknown += _UNKNOWN_IN_4
    changes = [x | {"changed": list(map(_key, x["changed"]))} for x in stored.get("changes", [])]
    return {
        **stored,
        "settings": _ADDED_IN_6 | settings,
        "computations": computations,
        "local": local,
        "unknown": unknown,
        "changes": changes,
    }


def _key(phrase: str) -> str:
    one = re.fullmatch("the initial parameter (.*)", phrase)
    several = re.fullmatch("one of the initial parameters from (.*) to (.*)", phrase)
    if match := one or several:
        return "initial_parameters:" + "..".join(match.groups())
    return _KEYS.get(phrase, phrase)
