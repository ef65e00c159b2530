"""Executes the tutorials in docs/tutorials. This command replaces the stored output of one:

    python -m tests.support.tutorials NAME

The tutorial `paper` downloads CIFAR-10, unless the folder in `CCL_TEST_DATA` contains it.
"""

import os
import sys
import tempfile
from pathlib import Path

import nbformat
from nbclient import NotebookClient

FOLDER = Path(__file__).parents[2] / "docs" / "tutorials"
CIFAR = "cifar-10-batches-bin"


def read(name: str) -> nbformat.NotebookNode:
    return nbformat.read(FOLDER / f"{name}.ipynb", as_version=4)


def link_cifar(folder: Path) -> bool:
    """Links CIFAR-10 to the place where the tutorial reads it, and returns whether it was found."""
    root = os.environ.get("CCL_TEST_DATA")
    if not (root and (source := Path(root, CIFAR).expanduser()).is_dir()):
        return False
    (folder / "data").mkdir()
    (folder / "data" / CIFAR).symlink_to(source.absolute())
    return True


def execute(notebook: nbformat.NotebookNode, folder: Path) -> None:
    """Runs all cells in a new kernel whose working directory is `folder`, and keeps their output."""
    NotebookClient(
        notebook,
        kernel_name="python3",
        timeout=1500,
        record_timing=False,
        coalesce_streams=True,
        resources={"metadata": {"path": str(folder)}},
    ).execute()
    for cell in notebook.cells:
        # A command's progress precedes its result, but joining the streams puts stderr last.
        cell.get("outputs", []).sort(key=lambda output: output.get("name") != "stderr")


def store_output(name: str) -> None:
    notebook = read(name)
    with tempfile.TemporaryDirectory() as folder:
        link_cifar(Path(folder))
        execute(notebook, Path(folder))
    nbformat.write(notebook, FOLDER / f"{name}.ipynb")


if __name__ == "__main__":
    store_output(sys.argv[1])
