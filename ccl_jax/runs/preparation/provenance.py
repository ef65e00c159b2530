"""What results are made with: versions, devices and settings of JAX; and what processes must share."""

import functools
import hashlib
import importlib.metadata
import os
import platform
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ccl_jax._core import plain_layers
from ccl_jax._core.launcher import without_password
from ccl_jax.data.partition import Partition
from ccl_jax.devices import environment
from ccl_jax.models import model_files, pretrained
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import plain
from ccl_jax.version import __version__

# Packages whose version can change a result.
PACKAGES = ("jax", "jaxlib", "flax", "optax", "numpy", "orbax-checkpoint")

# JAX's settings that can change the numbers of a run, with their defaults.
NUMERIC_SETTINGS = {
    "jax_allow_f16_reductions": True,
    "jax_default_matmul_precision": None,
    "jax_default_prng_impl": "threefry2x32",
    "jax_disable_most_optimizations": False,
    "jax_enable_x64": False,
    "jax_high_dynamic_range_gumbel": False,
    "jax_numpy_dtype_promotion": "standard",
    "jax_optimization_level": "UNKNOWN",
    "jax_random_seed_offset": 0,
    "jax_threefry_partitionable": True,
}

# Instruction sets by the names of XLA's --xla_cpu_max_isa, each with the one before, and what Linux
# calls them. XLA rounds differently with each.
_INSTRUCTION_SETS = {
    "sse4_2": "SSE4_2",
    "avx": "AVX",
    "avx2": "AVX2",
    "avx512f": "AVX512",
    "avx512_vnni": "AVX512_VNNI",
    "avx512_bf16": "AVX512_BF16",
    "amx_tile": "AMX",
    "amx_fp16": "AMX_FP16",
}

# The entries of a stored `made_with` that do not describe the software or the machine.
_NOT_COMPARED = {"command", "inputs", "own_code", "privacy"}

# Settings of which each of several processes may have its own.
_OF_A_PROCESS = (
    *("process_id", "coordinator", "join_seconds", "workdir", "data_dir", "verify_checksums"),
    *("download", "mirror", "workers", "compile_cache", "quiet", "progress", "figures"),
    *("tensorboard", "track", "track_project", "track_group", "schema"),
)


def made_with() -> dict[str, Any]:
    """What results are made with: versions, device, settings of JAX, command line and git commit."""
    devices = jax.devices()
    return {
        "format": formats.FORMAT,
        "ccl_jax": __version__,
        "python": platform.python_version(),
        **{name: importlib.metadata.version(name) for name in PACKAGES},
        "device": f"{devices[0].device_kind} x {len(devices)}",
        "instruction_set": instruction_set(),
        "jax_settings": jax_settings(),
        "xla_flags": os.environ.get("XLA_FLAGS", ""),
        **({"plain_layers": True} if plain_layers.is_enabled() else {}),  # They round differently.
        "command": list(map(without_password, sys.argv)),
        "git_commit": git_commit(Path(__file__).parents[3]),
    }


def jax_settings() -> dict[str, Any]:
    """JAX's settings that can change numbers and are not the default ones, whoever set them."""
    settings = jax.config.values
    return {
        name: settings[name]
        for name, default in NUMERIC_SETTINGS.items()
        if name in settings and settings[name] != default
    }


@functools.cache
def instruction_set() -> str:
    """The processor's, as `x86_64 AVX512_BF16`; without the second word where that is not known."""
    flags = environment.processor().split()
    known = [name for flag, name in _INSTRUCTION_SETS.items() if flag in flags]
    return " ".join([platform.machine(), *known[-1:]])


def git_commit(checkout: Path) -> str | None:
    """The commit of a checkout, with "-dirty" if code differs from it; None if it is none.

    Code is what is written in Python or TOML: results and texts, which change while studies run, do
    not change what a run gives.
    """
    # GIT_DIR and its like name another repository, as in a hook.
    env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    git = lambda *command: subprocess.check_output(
        ["git", "-C", checkout, *command], env=env, stderr=subprocess.DEVNULL, text=True, timeout=10
    ).splitlines()
    try:
        place, commit = git("rev-parse", "--show-toplevel", "HEAD")
        differs = git("status", "--porcelain", "--untracked-files=no", "--", "*.py", "*.toml")
    except (OSError, subprocess.SubprocessError):
        return None
    # An installed package can lie below somebody else's checkout.
    return commit + "-dirty" * bool(differs) if Path(place) == checkout.resolve() else None


def digest(arrays: Iterable[np.ndarray]) -> str:
    """Returns the SHA-256 of the values of arrays."""
    checksum = hashlib.sha256()
    for array in arrays:
        checksum.update(np.ascontiguousarray(array).data)
    return checksum.hexdigest()


def of_split(examples: Sequence[np.ndarray], shards: Partition) -> str:
    """Returns the checksum "split", given arrays that identify the training and the test examples."""
    return digest([*examples, *shards.indices, np.array(list(map(len, shards.indices)))])[:12]


def shared_model(identity: Mapping[str, str]) -> dict[str, str]:
    """What all sites must have in common of a pretrained model, by the names that messages use.

    These are its weights, architecture and preprocessing, but not its path. Empty for other models.
    """
    return {f"the pretrained model's {name}": value for name, value in identity.items()}


def shared_settings(config: Config) -> dict[str, Any]:
    """The settings that must be equal in several processes.

    Of a pretrained model only the source is included, because each process may have the checkpoint at
    another path. `shared_model` describes its content. A model from a file is identified by its code.
    """
    shared = {name: value for name, value in vars(config).items() if name not in _OF_A_PROCESS}
    shared["init_from"] = config.init_from and "an earlier model"  # Its path may differ too.
    if model_files.is_file(config.model):
        return plain(shared | {"model": model_files.identity(config.model)})
    return plain(shared | {"model": pretrained.source_of(config.model) or config.model})


def differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """What may keep two runs from being equal to the bit, as "NAME BEFORE -> NOW".

    Both are results of `made_with`. Entries that only one of them has are skipped.
    """

    def told(made: Mapping[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name in before.keys() & made.keys() - _NOT_COMPARED:
            parts = made[name] if isinstance(made[name], dict) else {name: made[name]}
            if name == "jax_settings":
                parts = {key: value for key, value in parts.items() if key in NUMERIC_SETTINGS}
            found |= parts
        return found

    first, second = told(before), told(now)
    # No flags at all are the default ones.
    show = lambda made, name: "default" if made.get(name, "") == "" else made[name]
    return [
        f"{name} {show(first, name)} -> {show(second, name)}"
        for name in sorted(first | second)
        if first.get(name) != second.get(name)
    ]
