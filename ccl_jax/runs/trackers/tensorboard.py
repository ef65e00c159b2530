"""TensorBoard."""

import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ccl_jax.runs.storage import permissions
from ccl_jax.runs.trackers.base import Tracker, numbers, register
from ccl_jax.training.progress import Row


@register("tensorboard", package="tensorboardX", version="2")
class TensorBoard(Tracker):
    """Event files in the run directory; metrics only."""

    _file: "EventFile | None" = None

    def start(self, after: int) -> None:
        self.finish(None, ())
        self._file = EventFile(self.run.directory.path / "tensorboard", after)

    def log(self, row: Row) -> None:
        assert self._file is not None, "start comes first"
        self._file.write(row)

    def finish(self, summary: Mapping[str, Any] | None, figures: Sequence[Path]) -> None:
        if self._file is not None:
            self._file.close()


class EventFile:
    """An event file, written without a thread: in that of tensorboardX's SummaryWriter errors are lost.

    Args:
      folder: Where to; made if need be.
      after: The step of the last row to keep; TensorBoard hides what the log has of later steps.
    """

    def __init__(self, folder: Path, after: int | None) -> None:
        # An optional dependency.
        from tensorboardX.proto.event_pb2 import Event, SessionLog
        from tensorboardX.record_writer import RecordWriter
        from tensorboardX.summary import scalar

        self._event, self._scalar = Event, scalar
        folder.mkdir(mode=permissions.FOLDER_MODE, parents=True, exist_ok=True)
        # TensorBoard reads files in the order of their names; several may be of one second.
        number = len(list(folder.iterdir()))
        name = f"events.out.tfevents.{int(time.time())}.{socket.gethostname()}.{number:04}"
        self._file = RecordWriter(str(folder / name))
        self._add(file_version="brain.Event:2")
        if after is not None:
            self._add(step=after + 1, session_log=SessionLog(status=SessionLog.START))

    def write(self, row: Mapping[str, Any]) -> None:
        """Writes the numbers of a row, which are on the disk when this returns."""
        for name, value in numbers(row).items():
            if name not in ("epoch", "step"):
                self._add(step=row["step"], summary=self._scalar(name, value))
        self._file.flush()

    def close(self) -> None:
        """Closes the file."""
        self._file.close()

    def _add(self, **content: Any) -> None:
        self._file.write(self._event(wall_time=time.time(), **content).SerializeToString())
