"""Describes the documented API of the checkout in the current directory, as JSON on stdout.

The API consists of the names in docs/api.md, the names that the guides, examples and notebooks teach,
the public members of the classes among them, and all commands with their flags. `store` runs this file
in a copy of a release, so it imports nothing from the tests.
"""

import ast
import contextlib
import doctest
import importlib
import inspect
import io
import json
import pkgutil
import re
import runpy
import sys
import textwrap
from pathlib import Path
from unittest import mock

PACKAGES = ("ccl_jax", "experiments")
BLOCK = re.compile(r"^```(python|pycon)\n(.*?)^```", re.DOTALL | re.MULTILINE)
# This page describes the internals for contributors.
NOT_A_GUIDE = "code.md"


def listed_names(root):
    return re.findall(r"^\| \[?`([\w.]+)`", (root / "docs/api.md").read_text(), re.MULTILINE)


def taught_names(root):
    """The dotted names that the code and the text of the guides, examples and notebooks use."""
    pages = [root / "README.md", *(x for x in root.glob("docs/*.md") if x.name != NOT_A_GUIDE)]
    texts = [page.read_text() for page in pages]
    programs = [*map(code_of_page, texts), *map(Path.read_text, root.glob("examples/*.py"))]
    for folder in ("experiments/notebooks", "docs/tutorials"):
        programs += map(code_of_notebook, root.glob(f"{folder}/*.ipynb"))
    names = {name for program in programs for name in names_in_program(program)}
    for text in texts:
        for name in re.findall(
            r"`(?:with )?(?:ccl_jax\.)?([a-zA-Z]\w*(?:\.[a-zA-Z_]\w*)+)[(`]", text
        ):
            names.add(f"ccl_jax.{name}")
    return sorted(set(filter(None, map(definition_in, names))))


def code_of_page(text):
    blocks = []
    for language, code in BLOCK.findall(text):
        if language == "pycon":
            code = "".join(example.source for example in doctest.DocTestParser().get_examples(code))
        blocks.append(textwrap.dedent(code))
    return "\n".join(blocks)


def code_of_notebook(path):
    cells = json.loads(path.read_text())["cells"]
    sources = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
    # Shell commands and the plans of studies are not Python.
    code = "\n".join(x for x in sources if not re.match(r"%%bash|%%writefile \S+\.toml", x))
    return re.sub(r"^( *)%.*$", r"\1pass", code, flags=re.MULTILINE)


def names_in_program(code):
    """Yields the imported names, and every chain of attributes that starts at one of them."""
    nodes, imported = list(ast.walk(ast.parse(code))), {"ccl_jax": "ccl_jax"}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module.startswith(PACKAGES):
            imported |= {x.asname or x.name: f"{node.module}.{x.name}" for x in node.names}
    yield from imported.values()
    for node in nodes:
        if isinstance(node, ast.Attribute) and re.fullmatch(r"[\w.]+", chain := ast.unparse(node)):
            first, _, rest = chain.partition(".")
            if first in imported:
                yield f"{imported[first]}.{rest}"


def resolve(name):
    """Prefers attributes: importing the command `ccl_jax.prepare` would replace that function."""
    parent, _, last = name.rpartition(".")
    if parent and hasattr(owner := resolve(parent), last):
        return getattr(owner, last)
    return pkgutil.resolve_name(name)


def definition_in(name):
    """The shortest prefix of a dotted name that is not a module; None if there is none."""
    parts = name.split(".")
    for length in range(2, len(parts) + 1):
        prefix = ".".join(parts[:length])
        try:
            target = resolve(prefix)
        except (ImportError, AttributeError):
            return None
        if not inspect.ismodule(target):
            return prefix
        if target.__name__ != prefix:  # A module that ours has imported, such as jax.
            return None
        if getattr(target, "__file__", None) is None:  # The old name of a module.
            return None
    return None


def signature_of(target):
    """The names of the arguments, with "*" before keyword-only ones and "=" after optional ones."""
    try:
        parameters = inspect.signature(target).parameters.values()
    except (TypeError, ValueError):
        return []

    def names(*kinds):
        chosen = (p for p in parameters if p.kind in kinds and not p.name.startswith("_"))
        return [p.name + "=" * (p.default is not p.empty) for p in chosen]

    kind = inspect.Parameter
    keywords = names(kind.KEYWORD_ONLY)
    return names(kind.POSITIONAL_ONLY, kind.POSITIONAL_OR_KEYWORD) + ["*", *keywords] * bool(
        keywords
    )


def describe(name):
    """Yields a name with its arguments, and likewise the methods and properties of a class."""
    target = resolve(name)
    yield name, signature_of(target)
    for base in target.__mro__ if inspect.isclass(target) else ():
        for member in vars(base) if base.__module__.startswith(PACKAGES) else ():
            is_field = member in inspect.get_annotations(base)
            if not member.startswith("_") and not is_field:
                yield f"{name}.{member}", signature_of(getattr(target, member))


def flags_of(command):
    """The flags in the complete help of a command."""
    file = importlib.import_module("ccl_jax.launcher").commands()[command]
    for option in ("--helpfull", "--help"):
        printed = io.StringIO()
        with (
            contextlib.redirect_stdout(printed),
            contextlib.redirect_stderr(io.StringIO()),
            mock.patch.object(sys, "argv", [command, option]),
            contextlib.suppress(SystemExit),
        ):
            runpy.run_path(str(file), run_name="__main__")
        if flags := re.findall(r"^ +--(?:\[no\])?(\w+)", printed.getvalue(), re.MULTILINE):
            return sorted(set(flags))
    return []


def main():
    root = Path.cwd()
    names = sorted({*listed_names(root), *taught_names(root)})
    commands = importlib.import_module("ccl_jax.launcher").commands()
    api = {
        "names": dict(entry for name in names for entry in describe(name)),
        "commands": {command: flags_of(command) for command in commands},
    }
    print(json.dumps(api))


if __name__ == "__main__":
    main()
