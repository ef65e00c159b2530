"""Measures how long it takes to list equally named PNG files with a label file.

    python -m experiments.benchmark._listing 10000 100000

Each listing runs in a new process, as in a command, so that no cache of an earlier one helps it.
"""

import io
import resource
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from PIL import Image

from ccl_jax.data.sets import folders

_REPETITIONS = 5


def write_export(root: Path, count: int) -> None:
    """Writes `<patient>/<series>/IM000000.png`, and a table with their labels, patients and sites."""
    image = io.BytesIO()
    Image.new("L", (8, 8)).save(image, "PNG")
    lines = ["file,label,patient_id,hospital"]
    for number in range(count):
        patient, series = divmod(number, 2)
        path = f"{patient:06}/SE{series}/IM000000.png"
        (root / path).parent.mkdir(parents=True)
        (root / path).write_bytes(image.getvalue())
        lines.append(f"{path},class{patient % 2},{patient:06},site{patient % 3}")
    (root / "labels.csv").write_text("\n".join(lines))


def measure(root: Path) -> tuple[float, float, float]:
    """Returns the CPU seconds and wall seconds of one listing, and the process's peak megabytes."""
    cpu_start = time.process_time()
    wall_start = time.perf_counter()
    folders.find_sites(root, folders.Layout())
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    megabytes = peak * (1 if sys.platform == "darwin" else 1024) / 1e6
    return time.process_time() - cpu_start, time.perf_counter() - wall_start, megabytes


def main() -> None:
    """Prints several measurements for each size on the command line."""
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(1, max_tasks_per_child=1) as pool,
    ):
        roots = {count: Path(folder, str(count)) for count in map(int, sys.argv[1:])}
        for count, root in roots.items():
            write_export(root, count)
        # The sizes alternate, so that a change in the machine's speed affects all of them.
        for _ in range(_REPETITIONS):
            for count, root in roots.items():
                cpu, wall, megabytes = pool.submit(measure, root).result()
                print(f"{count:,} files: {cpu:.2f} s CPU, {wall:.2f} s wall, {megabytes:.0f} MB")


if __name__ == "__main__":
    main()
