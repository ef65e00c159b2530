"""The record of a run's inputs: checksums of everything besides the settings that decides its result.

The settings do not determine a run, because the files behind them can change. The record has an entry
for each input, with a checksum for each of its parts:

    {"data": {"images": ..., "split": ...}, "model mine": {"mine.py": ..., "layers.py": ...}}

Resuming a run, loading it, and reusing it in a study all compare two such records with `changes`.

comparison      the type of the record, and `changes`
code            the entries for algorithms, models and other components
built_in_code   the parts of these that lie inside ccl_jax
traces          the entries for functions and weights that exist only as Python objects
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.runs.inputs import code
    from ccl_jax.runs.inputs.comparison import (
        UNKNOWN,
        Change,
        Inputs,
        Parts,
        changes,
        describe,
        digest,
    )

lazy.attach(__name__)
