"""Where results come from: versions, devices, settings of JAX, a user's own code, checksums of the data.

The settings do not determine a run: the files behind `data_dir`, `file:PATH` or an extension may change,
and each process reads its own. A resumed run and all its processes must therefore have equal checksums.
"""

import functools
import hashlib
import importlib.metadata
import itertools
import os
import platform
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ccl_jax._core import plain_layers
from ccl_jax._core.launcher import without_password
from ccl_jax.data.partition import Partition
from ccl_jax.devices import environment, hosts
from ccl_jax.graphs.topology import Topology
from ccl_jax.models import model_files, pretrained
from ccl_jax.network import Network
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import pinning
from ccl_jax.runs.preparation import own_code
from ccl_jax.runs.preparation._run import Run
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory, plain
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

# The inputs that must not change during a run, with their names in messages.
_FIXED = {
    "examples": "set of examples",
    "split": "split (labels or partition)",
    "graph": "graph (or other weights)",
    "links": "table of links",
    "images": "set of inputs",
    "sampled_images": "set of images",
    "frozen": "set of frozen weights",
}

UNKNOWN = "-"
"""Stands for a part of a checksum that could not be computed. It equals any other."""

_COUNTS = "samples_by_agent_and_class"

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


def checksums(
    config: Config, problem: Problem, data: Data, network: Network
) -> dict[str, dict[str, str]]:
    """Checksums of what a run trains on, `data`, of a user's own code and of a pretrained model."""
    inputs = {"split": problem.split_checksum(data.partition), **problem.checksums()}
    inputs["graph"] = digest(_arrays_of_graph(network.topology))[:12]
    if isinstance(config.latency_ms, str) and network.speeds:
        links = network.speeds.for_agents(config.agents).links
        inputs["links"] = digest([links.latency_ms, links.bandwidth_mbps])[:12]
    weights, identity = problem.pretrained_checksums()
    if weights:
        inputs["weights"] = weights[:12]
    further = {"method_code": own_code.method_checksums(config), "pretrained": identity}
    found = {"data": inputs, "own_code": own_code.file_checksums(config)}
    return found | {name: entries for name, entries in further.items() if entries}


def digest(arrays: Iterable[np.ndarray]) -> str:
    """Returns the SHA-256 of the values of arrays."""
    checksum = hashlib.sha256()
    for array in arrays:
        checksum.update(np.ascontiguousarray(array).data)
    return checksum.hexdigest()


def of_split(examples: Sequence[np.ndarray], shards: Partition) -> str:
    """Returns the checksum "split", given arrays that identify the training and the test examples."""
    return digest([*examples, *shards.indices, np.array(list(map(len, shards.indices)))])[:12]


def has_same_split(directory: RunDirectory, problem: Problem, data: Data) -> bool:
    """Whether the labels and the partition are those of a stored run, as far as it has recorded them."""
    if checksum := directory.made_with().get("data", {}).get("split"):
        return checksum == problem.split_checksum(data.partition)
    if not (directory.path / "partition.json").exists():
        return True
    return directory.read_json("partition.json").get(_COUNTS) == plain(data.report[_COUNTS])


def changed(stored: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Returns the names of the checksums that both have, and that differ."""

    def differ(first: str, second: str) -> bool:
        pairs = itertools.zip_longest(first.split(), second.split())
        return any(x != y and UNKNOWN not in (x, y) for x, y in pairs)

    return [name for name in now if differ(stored.get(name, now[name]), now[name])]


def _arrays_of_graph(topology: Topology) -> Iterator[np.ndarray]:
    """Yields the bytes of `weights`, `neighbors` and `mask`, one round at a time."""
    incoming = topology.sparse.incoming
    yield from topology.sparse.weights.dense_rows()
    yield from (incoming.of_round(number).peers for number in range(topology.rounds))
    yield from (incoming.of_round(number).mask for number in range(topology.rounds))


def agree(config: Config, checksums: dict[str, dict[str, str]]) -> None:
    """Makes sure that all processes are about to train the same run; a ValueError if they are not."""
    data = checksums["data"]
    model = shared_model(checksums.get("pretrained", {}))
    hosts.agree(shared_settings(config) | data | model | checksums["own_code"])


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


def check_unchanged(run: Run) -> None:
    """Raises ValueError if the data, the graph, the model or the method of a stored run have changed.

    Other versions or devices only cause a note.
    """
    directory, checksums = run.directory, run.checksums
    before, path = directory.made_with(), directory.path
    pinning.check_unchanged(directory, checksums.get("pretrained", {}))
    inputs = [x for x in changed(before.get("data", {}), checksums["data"]) if x in _FIXED]
    if "data" not in before and not has_same_split(directory, run.problem, run.data):
        inputs.append("split")
    new_run = f"start a new run from its model with --init_from={path}"
    is_current = formats.has_current_rules(directory.settings())
    if inputs:
        others = " and another ".join(_FIXED[name] for name in inputs)
        cause = "" if is_current else ", or this release reads or splits its data differently"
        raise ValueError(
            f"{path} was started with another {others}{cause}. Restore the original inputs, or "
            f"{new_run}."
        )
    if doubt := run.problem.doubt_about_split(directory):
        raise ValueError(f"{path} {doubt}, so it cannot be resumed. Instead, {new_run}.")
    if edited := changed(before.get("method_code", {}), checksums.get("method_code", {})):
        raise ValueError(
            f"The code of the {' and the '.join(edited)} has changed since {path} was started, so "
            f"resuming would mix two methods. Restore the original code, or {new_run}."
        )
    different = differences(before, made_with() | checksums)
    changes = f"changed since {path} was started: {', '.join(different)}"
    if not is_current:
        hosts.note(
            "note: The run is from an earlier release and continues under the current rules, so it "
            f"may not end exactly as it would have; {changes}"
        )
    elif different:
        hosts.note(f"warning: {changes}")


def differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """What may keep two runs from being equal to the bit, as "NAME BEFORE -> NOW".

    Both are results of `made_with`. Entries that only one of them has are skipped.
    """

    def told(made: Mapping[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name in before.keys() & made.keys() - {"command", "objects", "data", "forward"}:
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
