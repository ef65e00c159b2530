"""The code that the manual recommends for a first reading stays short."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]


def test_the_files_for_a_first_reading_are_few_and_short():
    names = re.findall(
        r"^\d+\. \[\S+\]\(\.\./(\S+\.py)\)", (ROOT / "docs/code.md").read_text(), re.M
    )
    assert len(names) == 12
    assert sum(len((ROOT / name).read_text().splitlines()) for name in names) <= 2_200
