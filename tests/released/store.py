"""Stores what a release promises: `python -m tests.released.store COMMIT [NAME]`, in a checkout.

Writes to a folder named after the commit the Python blocks of README and docs with their output
(PAGE.md), the code of the notebooks (NOTEBOOK.py), and public names with their arguments (names.json).
Names, modules and packages that start with an underscore are private and are not stored.
"""

import ast
import json
import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent

# A block of Python and, if the next block is one of text, what it prints.
BLOCK = re.compile(r"^```python\n.*?^```\n(?:\n```text\n.*?^```\n)?", re.DOTALL | re.MULTILINE)


def git(*command: str) -> str:
    return subprocess.run(["git", *command], check=True, capture_output=True, text=True).stdout


def is_private(dotted_name: str) -> bool:
    """Whether a name, or a module or package that contains it, starts with an underscore."""
    return any(part.startswith("_") and part != "__main__" for part in dotted_name.split("."))


def public(body: list[ast.stmt]) -> dict[str, list[str]]:
    """Names that a module defines, with the arguments of functions and classes."""
    found: dict[str, list[str]] = {}
    for node in body:
        if isinstance(node, ast.FunctionDef):
            found[node.name] = arguments(node.args)
        elif isinstance(node, ast.ClassDef):
            inits = [n for n in node.body if getattr(n, "name", "") == "__init__"]
            found[node.name] = arguments(inits[0].args)[1:] if inits else fields(node)
        elif isinstance(node, ast.Assign):
            found |= {target.id: [] for target in node.targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.AnnAssign):
            found[node.target.id] = []
    return {name: own for name, own in found.items() if not is_private(name)}


def fields(definition: ast.ClassDef) -> list[str]:
    """The public fields of a dataclass or named tuple; fields after "*" are keyword-only."""
    keyword_only = any("kw_only=True" in ast.unparse(node) for node in definition.decorator_list)
    names = ["*"] if keyword_only else []
    for node in definition.body:
        if not isinstance(node, ast.AnnAssign):
            continue
        if ast.unparse(node.annotation).endswith("KW_ONLY"):
            names.append("*")
        elif not is_private(node.target.id):
            names.append(node.target.id)
    return names


def arguments(given: ast.arguments) -> list[str]:
    """Names of arguments; those after "*" by name only."""
    names = [each.arg for each in (*given.posonlyargs, *given.args)]
    named = [each.arg for each in given.kwonlyargs]
    return [*names, *(["*", *named] if named else [])]


def store(commit: str, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    names = {}
    for path in git("ls-tree", "-r", "--name-only", commit).splitlines():
        file = Path(path)
        if re.fullmatch(r"README\.md|docs/\w+\.md", path):
            if blocks := BLOCK.findall(git("show", f"{commit}:{path}")):
                (folder / file.name).write_text("\n".join(blocks))
        elif file.suffix == ".ipynb":
            cells = json.loads(git("show", f"{commit}:{path}"))["cells"]
            code = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
            (folder / f"{file.stem}.py").write_text("\n\n# %%\n".join(code) + "\n")
        elif re.match(r"(ccl_jax|experiments)/.*\.py$", path):
            module = ".".join(file.with_suffix("").parts).removesuffix(".__init__")
            if not is_private(module):
                names[module] = public(ast.parse(git("show", f"{commit}:{path}")).body)
    lines = [f"{json.dumps(module)}: {json.dumps(own)}" for module, own in names.items() if own]
    (folder / "names.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    store(sys.argv[1], HERE / sys.argv[-1])
