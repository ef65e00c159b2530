"""Tasks: any examples with their model, loss and metrics, for the trainer, the commands and studies.

_definition            `register`, and the checks of its arguments
_built_in              registers the built-in tasks
_reading, _dataset     call the function of a task, and check its examples
_means                 the bounded sums of `mean_over_sites`
_columns               compares the columns of tables with those of an earlier run
_profile               recognizes a run's own data, and inputs on another scale
heart, shakespeare     built-in tasks with their own data
tabular/               the built-in task for a user's tables
text/                  the built-in task for a user's texts
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy
from ccl_jax.tasks._names import TABULAR, TEXT

if TYPE_CHECKING:
    from ccl_jax.tasks import heart, shakespeare, tabular, text
    from ccl_jax.tasks._built_in import REGISTRY, get, names, register
    from ccl_jax.tasks._definition import Task, TaskData

    # isort: split
    # For other packages of this project.
    from ccl_jax.tasks import _columns as columns
    from ccl_jax.tasks import _profile as profile
    from ccl_jax.tasks._dataset import TaskDataset
    from ccl_jax.tasks._definition import (
        BUILT_IN_SETTINGS,
        SETTINGS,
        ProvisionalEpochs,
        optional_parameters,
    )
    from ccl_jax.tasks._reading import Site, load

__all__ = ["Task", "TaskData", "get", "names", "register"]

lazy.attach(__name__)
