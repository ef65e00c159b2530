"""Measures how long it takes to list equally named PNG files with a label file.

    python -m experiments.benchmark._listing 10000 100000

The peak memory is that of the whole process so far, so pass the sizes in increasing order.
"""

import io
import resource
import sys
import tempfile
import time
from pathlib import Path

from PIL import Image

from ccl_jax.data.sets import folders

_REPETITIONS = 3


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


def measure(root: Path) -> tuple[float, float]:
    """Returns the CPU time and the wall time of one listing, in seconds."""
    cpu_start = time.process_time()
    wall_start = time.perf_counter()
    folders.find_sites(root, folders.Layout())
    return time.process_time() - cpu_start, time.perf_counter() - wall_start


def main() -> None:
    """Prints the listing with the median CPU time for each size on the command line."""
    for count in map(int, sys.argv[1:]):
        with tempfile.TemporaryDirectory() as folder:
            write_export(Path(folder), count)
            cpu, wall = sorted(measure(Path(folder)) for _ in range(_REPETITIONS))[
                _REPETITIONS // 2
            ]
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        megabytes = peak * (1 if sys.platform == "darwin" else 1024) / 1e6
        print(
            f"{count:,} files: {cpu:.2f} s CPU, {wall:.2f} s wall, peak memory {megabytes:.0f} MB"
        )


if __name__ == "__main__":
    main()
