"""Sites: hospitals, plants or farms that train together, each on data that nobody else reads.

The package has three layers, and each imports only those below it:

  arrays, images   the tasks: `train_at_site` for any step, and the command for image classifiers
  driver           the life of a run, which knows neither images nor `Config`
  _transport       encrypted links between neighbours, which know nothing about training

`tasks` trains a registered task with `train_at_site`.

The names below describe sites that have images. `identity`, `site_file` and `authority` handle keys.
"""

from ccl_jax.sites._transport import authority, identity, site_file
from ccl_jax.sites.images.description import (
    PyTree,
    Site,
    Sites,
    agents_in,
    agree,
    classes,
    divide_site,
    epochs_between_evaluations,
    exchanged,
    facts_of,
    from_facts,
    is_valid_facts,
    load,
    make_plan,
    must_agree,
    places,
    read,
    results,
    share,
)
from ccl_jax.sites.images.scoring import Evaluator

__all__ = [
    "Evaluator",
    "PyTree",
    "Site",
    "Sites",
    "agents_in",
    "agree",
    "authority",
    "classes",
    "divide_site",
    "epochs_between_evaluations",
    "exchanged",
    "facts_of",
    "from_facts",
    "identity",
    "is_valid_facts",
    "load",
    "make_plan",
    "must_agree",
    "places",
    "read",
    "results",
    "share",
    "site_file",
]
