"""The phrases by which messages refer to compared values. Stored runs have only the keys."""

INITIAL_PARAMETERS = "initial_parameters:"
"""The prefix of a key that continues with the name of a parameter, or with FIRST..LAST."""

COLUMNS = "columns:"
"""The prefix of a key that continues with the name of an array, such as inputs['labs']."""

DERIVED = "derived:"
"""The prefix of a key whose value follows from others, and is reported only if those are equal."""

_LABELS = {
    "program": "the kind of program",
    "algorithm_name": "the algorithm",
    "colluders": "the number of colluders that shared noise allows for",
    "graph": "the graph",
    "links": "the list of links between the sites",
    "batch_form": "the form of a batch",
    "shared_names": "the list of shared values",
    "has_validation": "the use of validation",
    "validation_data": "the validation data",
    "parameter_names": "the list of parameters",
    "parameter_dtypes": "the dtypes of the parameters",
    "frozen_parameters": "one of the frozen parameters",
    "initial_model_state": "the initial model state",
    "initial_models": "the initial model of another site",
    "random_key": "the random key",
    "initial_optimizer_state": "the initial optimizer state",
    "optimizer_state_form": "the form of the optimizer state",
    "model_function": "the model's computation, or an array that it closes over,",
    "rate_function": "the learning rate",
    "optimizer_function": "the Optax optimizer",
    "step_function": "the whole step, with its hyperparameters,",
}


def of(key: str) -> str:
    """Returns the phrase for a key. The name of an argument or setting is its own phrase."""
    key = key.removeprefix(DERIVED)
    if not key.startswith(INITIAL_PARAMETERS):
        return _LABELS.get(key, key)
    first, _, last = key.removeprefix(INITIAL_PARAMETERS).partition("..")
    if last:
        return f"one of the initial parameters from {first} to {last}"
    return f"the initial parameter {first}"
