"""The files that a run of `experiments.site` at a real site has in addition to those of `train_at_site`.

site_task.json   the settings, and which site this is
result/          the site's own model and the consensus model, in the form of a checkpoint
"""

import shutil
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import SITE_SETTINGS, RunDirectory
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.scorer import Variables
from ccl_jax.training.state import TrainState

NAME = SITE_SETTINGS
RESULT = "result"


class SiteTaskFile(NamedTuple):
    """The content of site_task.json.

    Attributes:
      settings: The fields of the run's `Config`, and `made_with`.
      name: The name of the site.
      number: Its position among the sites, in the order of their names.
      examples: The checksum of its training and test examples; "" if it is unknown.
    """

    settings: dict[str, Any]
    name: str
    number: int
    examples: str = ""


def exists(directory: RunDirectory) -> bool:
    """Whether a directory holds the run of a real site."""
    return (directory.path / NAME).exists()


def write(directory: RunDirectory, content: SiteTaskFile) -> None:
    """Writes site_task.json."""
    directory.write_json(NAME, content._asdict())


def read(directory: RunDirectory) -> SiteTaskFile:
    """Reads site_task.json."""
    try:
        content = SiteTaskFile(**directory.read_json(NAME))
    except (TypeError, ValueError):
        raise ValueError(f"{directory.path / NAME} is damaged. Restore it.") from None
    return content._replace(settings=formats.settings(content.settings))


def write_models(directory: RunDirectory, own: Variables, consensus: Variables, row: Row) -> None:
    """Replaces the result by the final models, whose metrics and step are in `row`."""
    both = jax.tree.map(lambda *leaves: jnp.stack(leaves), own, consensus)
    shutil.rmtree(directory.path / RESULT, ignore_errors=True)
    with Checkpoints(directory.path / RESULT) as saved:
        saved.save(_as_state(both), Progress(step=row["step"], rows=(row,)))


def has_models(directory: RunDirectory) -> bool:
    """Whether the final models have been written."""
    return bool(Checkpoints(directory.path / RESULT).steps())


def check_finished(directory: RunDirectory) -> None:
    """Raises ValueError unless the final models have been written."""
    if not has_models(directory):
        raise ValueError(
            f"The run in {directory.path} has not finished. To finish it, repeat this site's command."
        )


def read_models(directory: RunDirectory, shapes: Variables) -> tuple[Variables, Variables, Row]:
    """Returns the arguments of `write_models`, given the shapes of one model."""
    saved = Checkpoints(directory.path / RESULT)
    step = saved.choose("last")
    both = jax.tree.map(lambda x: jax.ShapeDtypeStruct((2, *x.shape), x.dtype), shapes)
    state = saved.read(step, _as_state(both))
    own, consensus = (
        jax.tree.map(lambda x, index=index: x[index], (state.params, state.model_state))
        for index in range(2)
    )
    return own, consensus, saved.progress(step).rows[-1]


def _as_state(variables: Variables) -> TrainState:
    unused: dict[str, Any] = dict.fromkeys(TrainState._fields)
    return TrainState(**unused)._replace(params=variables[0], model_state=variables[1])
