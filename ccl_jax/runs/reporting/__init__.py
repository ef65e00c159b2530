"""Presents runs to the user. `runs.summary` writes their final results with these modules.

console, counting  progress and messages on the terminal
curves, drawing    learning curves, and the process that draws figures
clients            the result of each client of a task
over_seeds         the values with which runs count in tables, by seed
statistics         means, paired differences and confidence intervals
partial_results    the results of interrupted runs
matrix_table       the file that shows how a matrix optimizer treats each parameter
"""

from ccl_jax._core import lazy

lazy.attach(__name__, optional=("chance", "clients", "curves", "partial_results"))
