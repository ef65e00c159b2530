"""Tasks: any examples with their model, loss and metrics, for the trainer, the commands and studies.

_definition            `register`, and the checks of its arguments
_reading, _dataset     call the function of a task, and check its examples
_means                 the bounded sums of `mean_over_sites`
_columns               compares the columns of tables with those of an earlier run
_profile               recognizes a run's own data, and inputs on another scale
heart, shakespeare     built-in tasks with their own data
tabular/               the built-in task for a user's tables
text/                  the built-in task for a user's texts
"""

from ccl_jax.tasks import heart, shakespeare, tabular, text
from ccl_jax.tasks._definition import Task, TaskData, get, names, register

# isort: split
# For other packages of this project.
from ccl_jax.tasks import _columns as columns
from ccl_jax.tasks import _profile as profile
from ccl_jax.tasks._dataset import TaskDataset
from ccl_jax.tasks._definition import (
    BUILT_IN_SETTINGS,
    REGISTRY,
    SETTINGS,
    ProvisionalEpochs,
    optional_parameters,
)
from ccl_jax.tasks._reading import Site, load

__all__ = ["Task", "TaskData", "get", "names", "register"]
