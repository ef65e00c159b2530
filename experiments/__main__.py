"""Lists the commands: `python -m experiments`."""

import ast
import sys

from ccl_jax._core import launcher
from experiments._support.commands import listing

_GROUPS = {
    "Train": (
        *("cifar10", "digits", "train", "cifar100", "fmnist", "imagenette", "imagenet"),
        *("heart", "shakespeare"),
    ),
    "Use a trained run": ("predict", "export", "compare"),
    "Choose and compare methods": (
        *("first_look", "which_method", "methods", "presets", "topologies"),
        *("paper", "study", "report"),
    ),
    "Train at several sites": ("site_report", "solar", "site_key", "site"),
    "Check your data and devices": ("manifest", "schema", "prepare", "check_device"),
    "For maintainers": launcher.CHECKOUT_ONLY,
}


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
    print(f"{' '.join(launcher.words('NAME'))}, with --help for its flags.")
    remaining = commands()
    for title, names in _GROUPS.items():
        if installed := {name: remaining.pop(name) for name in names if name in remaining}:
            print(f"\n{title}:\n{listing(installed)}")
    if remaining:  # Users can add commands to their checkout.
        print(f"\nOther commands:\n{listing(remaining)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
