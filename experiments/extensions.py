"""Files of a user's own that are run first, so that what they register has a name on the command line.

python -m experiments.digits --extension=mine.py --algorithm=mine
"""

from pathlib import Path

from ccl_jax._core import user_imports
from ccl_jax.models import model_files
from ccl_jax.runs import inputs

# What has been run in this process, as it was given; workers of a study run the same.
LOADED: list[str] = []


def load(file: str) -> None:
    """Runs a Python file as a module; an error in it is a ValueError with its line."""
    path = Path(file).absolute()
    if path.suffix != ".py" or not path.is_file():
        raise ValueError(
            f"--extension={file} is not a .py file. Pass an existing Python file that registers your "
            "algorithms, models, metrics or other components (see docs/extending.md)."
        )
    with inputs.code.registering(path):
        user_imports.load(file)
    LOADED.append(file)


def blame(error: BaseException) -> str | None:
    """One line on an error that an extension or the file of a model has caused; else None."""
    return user_imports.blame(error, [*LOADED, *model_files.imported()])
