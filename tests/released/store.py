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


def public(module: str, modules: dict[str, ast.Module]) -> dict[str, list[str]]:
    """Names that a module defines, with the arguments of functions and classes."""
    found: dict[str, list[str]] = {}
    for node in modules[module].body:
        if isinstance(node, ast.FunctionDef):
            found[node.name] = arguments(node.args)
        elif isinstance(node, ast.ClassDef):
            if init := find_constructor(node, module, modules):
                found[node.name] = arguments(init.args)[1:]
            else:
                declared = fields(node, module, modules)
                positional = [name for name, keyword_only in declared.items() if not keyword_only]
                named = [name for name, keyword_only in declared.items() if keyword_only]
                found[node.name] = [*positional, *(["*", *named] if named else [])]
        elif isinstance(node, ast.Assign):
            found |= {target.id: [] for target in node.targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.AnnAssign):
            found[node.target.id] = []
    return {name: own for name, own in found.items() if not is_private(name)}


def find_constructor(
    definition: ast.ClassDef, module: str, modules: dict[str, ast.Module]
) -> ast.FunctionDef | None:
    """The `__init__` that a class defines or inherits; None if it is generated from fields."""
    for node in definition.body:
        if isinstance(node, ast.FunctionDef) and node.name == "__init__":
            return node
    if any("dataclass" in ast.unparse(node) for node in definition.decorator_list):
        return None
    for base in definition.bases:
        inherited = find_class(ast.unparse(base), module, modules)
        if inherited and (init := find_constructor(*inherited, modules)):
            return init
    return None


def fields(
    definition: ast.ClassDef, module: str, modules: dict[str, ast.Module]
) -> dict[str, bool]:
    """Whether each public field of a dataclass or named tuple is keyword-only, in field order."""
    declared: dict[str, bool] = {}
    for base in reversed(definition.bases):  # A dataclass has the fields of its last base first.
        if inherited := find_class(ast.unparse(base), module, modules):
            declared |= fields(*inherited, modules)
    keyword_only = any("kw_only=True" in ast.unparse(node) for node in definition.decorator_list)
    for node in definition.body:
        if not isinstance(node, ast.AnnAssign):
            continue
        if ast.unparse(node.annotation).endswith("KW_ONLY"):
            keyword_only = True
        elif not is_private(node.target.id):
            declared[node.target.id] = keyword_only or "kw_only=True" in ast.unparse(node)
    return declared


def find_class(
    name: str, module: str, modules: dict[str, ast.Module]
) -> tuple[ast.ClassDef, str] | None:
    """The definition and the module of a class of ours that `module` defines or imports by name."""
    for node in modules[module].body:
        if isinstance(node, ast.ClassDef) and node.name == name:
            return node, module
        from_ours = isinstance(node, ast.ImportFrom) and node.module in modules
        if from_ours and node.module != module and name in [each.name for each in node.names]:
            return find_class(name, node.module, modules)
    return None


def arguments(given: ast.arguments) -> list[str]:
    """Names of arguments; those after "*" by name only."""
    names = [each.arg for each in (*given.posonlyargs, *given.args)]
    named = [each.arg for each in given.kwonlyargs]
    return [*names, *(["*", *named] if named else [])]


def store(commit: str, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    modules = {}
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
            modules[module] = ast.parse(git("show", f"{commit}:{path}"))
    names = {module: public(module, modules) for module in modules if not is_private(module)}
    lines = [f"{json.dumps(module)}: {json.dumps(own)}" for module, own in names.items() if own]
    (folder / "names.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    store(sys.argv[1], HERE / sys.argv[-1])
