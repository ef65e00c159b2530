"""Files of a user's own that are run first, so that what they register has a name on the command line.

python -m experiments.digits --extension=mine.py --algorithm=mine
"""

import hashlib
import importlib.util
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path

# What has been run in this process, as it was given; workers of a study run the same.
LOADED: list[str] = []


def load(file: str) -> None:
    """Runs a Python file as a module; an error in it is a ValueError with its line."""
    from experiments._support import user_code  # It imports all registries, which is slow.

    path = Path(file).absolute()
    if path.suffix != ".py" or not path.is_file():
        raise ValueError(
            f"--extension={file} is not a .py file. Pass an existing Python file that registers your "
            "algorithms, models, metrics or other components (see docs/extending.md)."
        )
    importlib.invalidate_caches()  # The files may be new.
    # What lies beside the file comes before packages, and before what lies beside another extension. The
    # first place stays, where other processes may find `experiments`.
    sys.path.insert(1, str(path.parent))
    # An earlier extension of the same name stays loaded, because its checksum needs its module.
    kept = {"ccl_jax", "experiments", path.stem}
    beside = {entry.stem for entry in path.parent.iterdir()} - kept
    others = {Path(each).absolute().parent for each in LOADED} - {path.parent}
    places = {name: getattr(module, "__file__", None) for name, module in sys.modules.items()}
    for name, place in places.items():
        if name.partition(".")[0] in beside and others & {*Path(place or "/").parents[:3]}:
            del sys.modules[name]
    # Other processes find it by its own name when they are sent objects of its classes.
    name = path.stem
    if not name.isidentifier() or places.get(name, str(path)) != str(path):
        name = f"extension_{hashlib.sha256(bytes(path)).hexdigest()[:8]}"
    spec = importlib.util.spec_from_file_location(name, path)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        with user_code.registering(path):
            spec.loader.exec_module(module)
    except BrokenPipeError:  # Of what it prints; no error in it.
        raise
    except SystemExit as error:
        raise ValueError(
            f"{file} exits when it is imported. Move its script code under "
            '`if __name__ == "__main__":`.'
        ) from error
    except Exception as error:
        found = blame(error, [file])
        if isinstance(error, SyntaxError) and found is None:  # Of this file, or of one it imports.
            found = f"{error.filename or file}, line {error.lineno}: {error.msg}"
        raise ValueError(found or f"{file}: {error}") from error
    LOADED.append(file)


def blame(error: BaseException, files: Sequence[str] | None = None) -> str | None:
    """One line on an error that was raised in a user's own file, or in what that called; else None.

    It names the last line in the file itself, or in one beside it that it imports. The files are by
    default all that are loaded.
    """
    own = {str(Path(file).absolute()): file for file in (LOADED if files is None else files)}
    # The package may say in its own words what went wrong there, in an error raised from that one.
    for each in (error, error.__cause__):
        frames = traceback.extract_tb(each and each.__traceback__)
        if calls := [k for k, frame in enumerate(frames) if frame.filename in own]:
            break
    else:
        return None
    beside = {Path(file).parent for file in own}
    at = [frame for frame in frames[calls[0] :] if Path(frame.filename).parent in beside][-1]
    line = f"{own.get(at.filename, at.filename)}, line {at.lineno}"
    text = " ".join(str(error).split())
    if line in text:
        return text
    where = "" if at.name == "<module>" else f", in {at.name}"
    said = [] if type(error) is ValueError else [type(error).__name__]
    return ": ".join([f"{line}{where}", *said, *([text] if text else [])])
