"""The kinds of data. Each is a `Problem`, and only this module knows which one some settings name.

images/    datasets, folders and files of images, and arrays in memory
tasks/     everything in `ccl_jax.tasks`: tables, texts, and the tasks that users register
"""

import ccl_jax.tasks
from ccl_jax import algorithms, models
from ccl_jax._core.names import look_up_own
from ccl_jax.models import model_files, pretrained
from ccl_jax.runs.adapters import tasks
from ccl_jax.runs.adapters.images import ImageProblem
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import python_objects
from ccl_jax.runs.problem import Problem


def of(config: Config) -> type[Problem]:
    """Returns the adapter for some settings."""
    return ImageProblem if config.task is None else tasks.TaskProblem


def check_registered(config: Config) -> None:
    """Raises ValueError unless the method and the model of a stored run are registered."""
    algorithms.get(config.algorithm)
    is_object = "model" in python_objects.placeholders(config)
    if config.task is not None:
        ccl_jax.tasks.get(config.task)
    elif not (is_object or pretrained.source_of(config.model) or model_files.is_file(config.model)):
        look_up_own("model", config.model, models.MODELS)
