"""A task as a `Problem`. Tables and texts are tasks, and so is anything that a user registers.

_problem                  `TaskProblem`
reading                   calls a task's function for a new or a stored run
_checks                   draws the initial model, and checks it against the data
_clients, _privacy        the partition by clients, and the words of a privacy statement
_earlier_model            the rules for the setting `init_from`
_predictor, scoring       predictions, and the scores of a stored run
table_report              report.html and effects.csv of a run on a table
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.runs.adapters.tasks import reading, table_report
    from ccl_jax.runs.adapters.tasks._clients import agent_by_client
    from ccl_jax.runs.adapters.tasks._predictor import TaskPredictor
    from ccl_jax.runs.adapters.tasks._problem import TaskProblem


lazy.attach(__name__)
