"""Lists the commands: `python -m experiments`."""

import ast
import sys

from ccl_jax import launcher
from experiments._support.commands import listing


def commands() -> dict[str, str]:
    """Each command's name, and the first line of its docstring."""
    found = {}
    for name, file in launcher.commands().items():
        main = file.with_name("command.py") if file.stem == "__main__" else file
        doc = ast.get_docstring(ast.parse(main.read_text(encoding="utf-8"))) or ""
        found[name] = doc.partition("\n")[0]
    return found


def main() -> int:
    """Prints the list; returns the exit code."""
    print(f"{' '.join(launcher.words('NAME'))}, with --help for its flags:\n")
    print(listing(commands()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
