"""The checkpoints of a real site.

Next to the files of any checkpoint, there are:

  site.json      the `Notes` of the site
  consensus.npz  the consensus model, in the checkpoint with which a run has ended
"""

import dataclasses
import json
import sys
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ccl_jax.runs.checkpoints import CONSENSUS_FILE, Checkpoints
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import replacing
from ccl_jax.sites.driver.absences import History
from ccl_jax.training.progress import Progress
from ccl_jax.training.state import TrainState

PyTree = Any

_NOTES_FILE, _RELEASED_FILE = "site.json", "released"


@dataclasses.dataclass
class Notes:
    """Everything in a site's checkpoint besides its state and its progress.

    Attributes:
      run_id: The identifier of the run, if the checkpoint has it.
      point: The `points.Point` of the state; empty if training cannot continue from that state.
      history: The changes of the group that have led to the state.
      has_common: Whether all members are known to have saved one checkpoint.
      released: The last step that the site may have begun, counted from 0.
      planned_steps: The length of the run without a request to stop, if it is known.
      stop_at: The step after which a site has asked to end that run, or 0.
      restorations: How often the site's model differed from those of the others, and was replaced.
      traffic: The bytes that it has sent to and received from each neighbour, by name.
      report: The entries of summary.json on absent sites, once the run has ended.
      result_from: The neighbour whose consensus model has replaced the state, if it missed the end.
    """

    run_id: str | None = None
    point: list[int] = dataclasses.field(default_factory=list)
    history: History = dataclasses.field(default_factory=list)
    has_common: bool = False
    released: int = -1
    planned_steps: int = 0
    stop_at: int = 0
    restorations: int = 0
    traffic: dict[str, dict[str, int]] = dataclasses.field(default_factory=dict)
    report: dict[str, Any] = dataclasses.field(default_factory=dict)
    result_from: str | None = None


class SiteCheckpoints(Checkpoints):
    """The checkpoints of a site's one agent. The site decides itself which of them to `drop`."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, keep=sys.maxsize, agents=np.arange(1))
        self._notes, self._consensus = Notes(), None

    def best(self) -> None:
        """A site keeps its best model in another file."""

    def intact_steps(self) -> list[int]:
        """Returns the steps of the checkpoints that are not damaged."""
        return [step for step in self.steps() if self._damage(step) is None]

    def has_result(self, step: int) -> bool:
        """Whether a run has ended with the checkpoint of this step."""
        return (self.path / str(step) / CONSENSUS_FILE).exists()

    def read_notes(self, step: int) -> Notes:
        """Returns the notes of a checkpoint."""
        stored = json.loads((self.path / str(step) / _NOTES_FILE).read_text())
        return Notes(**formats.site_checkpoint(stored, step))

    def last_released(self) -> int:
        """Returns the last step that a private site may have begun, even if it has since gone back.

        Such a site saves after every step, so at most the step after a checkpoint was under way.
        """
        file = self.path / _RELEASED_FILE
        return max([int(file.read_text()) if file.exists() else -1, *self.steps()])

    def record_released(self, step: int) -> None:
        """Stores `last_released`, before the checkpoints that show it are dropped."""
        with replacing(self.path / _RELEASED_FILE) as file:
            file.write(str(step).encode())

    def save_with(
        self, state: TrainState, progress: Progress, notes: Notes, consensus: PyTree = None
    ) -> None:
        """Saves a checkpoint, and returns once it is on the disk."""
        self._notes, self._consensus = notes, consensus
        self.save(state, progress)
        self.wait()

    def _write_state(self, folder: Path, arrays: dict[str, np.ndarray]) -> None:
        super()._write_state(folder, arrays)
        stored = {"notes": dataclasses.asdict(self._notes), "format": formats.FORMAT}
        (folder / _NOTES_FILE).write_text(json.dumps(stored))
        if self._consensus is not None:
            np.savez(folder / CONSENSUS_FILE, *jax.tree.leaves(self._consensus))
