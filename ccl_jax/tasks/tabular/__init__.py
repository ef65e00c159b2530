"""The built-in task "tabular", which trains on CSV, Excel and Parquet files.

schema          declares the columns
draft           writes a schema from the rows, with _identifiers; no other code guesses
files           finds and reads the tables
cells           interprets the cells of one column
checks          compares the rows with the schema
_sites, _copies find the site, the patient and the copies of each row
_fitting        computes the preprocessing from sums over the sites
_selection      chooses the model and the length of training on validation rows
_linear         fits --model=linear instead, with newton
survival        the time axis, the loss and the C-index of a time to an event, with histograms
preprocessing   the result, as a plain value
encoding        applies its first stage on the host: cells to numbers and category indices
model           applies its second stage in JAX, and predicts
_examples       combines these steps
new_rows        reads and checks the rows for which a trained model predicts
single_site     repeats the preparation for a site that trains alone
report/         the HTML report on a trained model
texts           reads the rows of the task "text"
_task           registers the task

The modules that read cells are not imported with the package, because they load Arrow.
"""

from ccl_jax.tasks.tabular import _task, model, preprocessing, schema
from ccl_jax.tasks.tabular._task import LINEAR, NAME, PRIVATE_EPOCHS
from ccl_jax.tasks.tabular.preprocessing import Preprocessing

__all__ = [
    "LINEAR",
    "NAME",
    "PRIVATE_EPOCHS",
    "Preprocessing",
    "_task",
    "model",
    "preprocessing",
    "schema",
]
