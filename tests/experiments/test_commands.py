"""`python -m experiments`: all commands, and what each is for."""

import re
from pathlib import Path

from experiments import __main__ as listed

ROOT = Path(__file__).parents[2]


def test_every_command_of_the_documentation_is_listed(capsys):
    texts = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
    named = {
        name for file in texts for name in re.findall(r"-m experiments\.(\w+)", file.read_text())
    }
    assert {"digits", "cifar10", "predict", "study", "report", "parity", "benchmark"} <= named
    assert listed.main() == 0
    shown, commands = " ".join(capsys.readouterr().out.split()), listed.commands()
    assert named <= commands.keys()
    assert "flags. Train: cifar10" in shown and "Other commands" not in shown
    assert all(f"{name} {text}" in shown and text[-1] == "." for name, text in commands.items())


def test_what_is_listed_can_be_run():
    for name in listed.commands():
        module = ROOT / "experiments" / name / "__main__.py"
        file = module if module.exists() else ROOT / "experiments" / f"{name}.py"
        assert '\nif __name__ == "__main__":\n    sys.exit(' in file.read_text()
