"""Stores what a release promises: `python -m tests.released.store COMMIT [NAME]`, in a checkout.

Writes these files to a folder that is named after the commit:

    PAGE.md            the Python blocks of the README and the docs, with their output
    NOTEBOOK.py        the code of a notebook
    examples/NAME.py   an example program
    api.json           the documented names with their arguments, and the commands with their flags
    exports.json       the `__all__` of each package

A file that equals one of another release is stored as a symbolic link to it.

The first four releases have names.json instead of api.json. It lists every name without an underscore.
"""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent

# A block of Python and, if the next block is one of text, what it prints.
BLOCK = re.compile(
    r"^```py(?:thon|con)\n.*?^```\n(?:\n```text\n.*?^```\n)?", re.DOTALL | re.MULTILINE
)


def store(commit: str, folder: Path) -> None:
    if (folder / "exports.json").exists():
        sys.exit(f"{folder} is already stored, and other releases may share its files.")
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.run(["git", "archive", commit], check=True, capture_output=True)
        subprocess.run(["tar", "x"], input=archive.stdout, cwd=directory, check=True)
        folder.mkdir(exist_ok=True)
        store_programs(Path(directory), folder)
        store_api(Path(directory), folder)
        store_exports(Path(directory), folder)
    link_duplicates(folder)


def link_duplicates(folder: Path) -> None:
    """Replaces each file by a link if another release has a file with the same name and content."""
    for file in filter(Path.is_file, sorted(folder.rglob("*"))):
        for other in sorted(folder.parent.glob(f"*/{file.relative_to(folder)}")):
            if other != file and not other.is_symlink() and other.read_bytes() == file.read_bytes():
                file.unlink()
                file.symlink_to(os.path.relpath(other, file.parent))
                break


def store_programs(release: Path, folder: Path) -> None:
    for page in [release / "README.md", *release.glob("docs/*.md")]:
        if blocks := BLOCK.findall(page.read_text()):
            (folder / page.name).write_text("\n".join(blocks))
    for notebook in release.glob("experiments/notebooks/*.ipynb"):
        cells = json.loads(notebook.read_text())["cells"]
        code = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
        (folder / f"{notebook.stem}.py").write_text("\n\n# %%\n".join(code) + "\n")
    shutil.copytree(release / "examples", folder / "examples", dirs_exist_ok=True)


def store_api(release: Path, folder: Path) -> None:
    """Imports the release in another process, and writes one line per name or command."""
    printed = subprocess.run(
        [sys.executable, HERE.absolute() / "documented.py"],
        cwd=release,
        env=os.environ | {"PYTHONPATH": str(release)},
        stdout=subprocess.PIPE,
        check=True,
    )
    parts = []
    for title, entries in json.loads(printed.stdout).items():
        lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in entries.items()]
        parts.append(f'"{title}": {{\n' + ",\n".join(lines) + "\n}")
    (folder / "api.json").write_text("{\n" + ",\n".join(parts) + "\n}\n")


def store_exports(release: Path, folder: Path) -> None:
    lines = []
    for file in sorted(release.glob("*/**/__init__.py")):
        package = ".".join(file.relative_to(release).parent.parts)
        for node in ast.parse(file.read_text()).body:
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
                lines.append(f'"{package}": {json.dumps(ast.literal_eval(node.value))}')
    (folder / "exports.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    store(sys.argv[1], HERE / sys.argv[-1])
