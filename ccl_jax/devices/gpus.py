"""Assigns the GPUs of a host to the processes that run there.

By default a JAX process takes all visible GPUs and 75% of their memory. The GPUs are counted without
starting JAX.
"""

import importlib.util
import itertools
import os
import re
import subprocess
from collections.abc import Sequence
from typing import NamedTuple

import jax

# Variables that list the visible GPUs: CUDA's, and ROCm's.
_VISIBLE = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")

# Variables with world size, rank, local size and local rank: of Open MPI; MPICH and Intel MPI; Slurm.
_LAUNCHERS = (
    (
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
    ),
    ("PMI_SIZE", "PMI_RANK", "MPI_LOCALNRANKS", "MPI_LOCALRANKID"),
    ("SLURM_NTASKS", "SLURM_PROCID", "SLURM_STEP_TASKS_PER_NODE", "SLURM_LOCALID"),
)


class LocalRank(NamedTuple):
    """A process among those of its host.

    Attributes:
      rank: Its number, from 0.
      size: Number of processes on the host.
    """

    rank: int
    size: int


def local_rank(
    coordinator: str | None = None, num_processes: int | None = None, process_id: int | None = None
) -> LocalRank:
    """Reads this process's local rank from the variables of Slurm or MPI; 0 of 1 if it is unknown.

    Args:
      coordinator: HOST:PORT of process 0.
      num_processes: Number of processes; None: as the launcher says.
      process_id: Number of this process.
    """
    for size, rank, local_size, local in _LAUNCHERS:
        if not {size, rank, local} <= os.environ.keys():
            continue
        launched = [os.environ[size], os.environ[rank]]
        # Processes started by hand within a job inherit the variables of one process.
        if num_processes is None or launched == [str(num_processes), str(process_id)]:
            number = int(os.environ[local])
            return LocalRank(number, _on_this_host(os.environ.get(local_size)) or number + 1)
    if is_loopback(coordinator):
        return LocalRank(process_id or 0, num_processes or 1)
    return LocalRank(0, 1)


def is_loopback(address: str | None) -> bool:
    """Whether other hosts cannot reach HOST:PORT."""
    return bool(re.match(r"localhost:|127\.|\[::1\]", address or ""))


def supported() -> bool:
    """Whether JAX uses GPUs: it has a plugin for them, and JAX_PLATFORMS allows them."""
    platforms = jax.config.values["jax_platforms"]
    allowed = not platforms or not {"gpu", "cuda", "rocm"}.isdisjoint(platforms.split(","))
    return allowed and importlib.util.find_spec("jax_plugins") is not None


def visible() -> int:
    """Number of GPUs visible to this process; 0 also if unknown."""
    named = _named()
    return _installed() if named is None else named


def assign(local: LocalRank) -> list[int] | None:
    """Chooses the `local_device_ids` of `jax.distributed.initialize`.

    Returns:
      Indices into the visible GPUs; []: all of them. None leaves the choice to JAX: JAX_LOCAL_DEVICE_IDS
      is set, or the number of GPUs is unknown.

    Raises:
      ValueError: There are fewer GPUs than processes.
    """
    if os.environ.get("JAX_LOCAL_DEVICE_IDS"):
        return None
    if local.size == 1 or jax.config.values["jax_cuda_visible_devices"] != "all":
        return []
    gpus = visible()
    if not gpus:
        return None if _named() is None else []
    if _assigned_already(gpus, local.size):
        return []
    each = gpus // local.size
    if not each:
        raise ValueError(
            f"{local.size} processes on this host would share {gpus} GPU{'s' * (gpus > 1)}. Start "
            "at most one process per GPU, or set JAX_PLATFORMS=cpu."
        )
    return list(range(each * local.rank, each * (local.rank + 1)))


def split(workers: int) -> list[list[int]]:
    """Divides the visible GPUs among processes that train independently.

    Returns:
      Indices into the visible GPUs, for each process; []: all of them. With fewer GPUs than processes,
      several processes get the same one.
    """
    gpus = visible() if workers > 1 and supported() else 0
    each = max(1, gpus // workers)
    return [[(each * k + i) % gpus for i in range(each)] if gpus else [] for k in range(workers)]


def restrict_to(gpus: Sequence[int]) -> None:
    """Makes JAX use only these of the visible GPUs, or all if empty; before JAX starts."""
    if gpus:
        for name in jax.config.values:
            if name.endswith("_visible_devices"):  # One for each vendor.
                jax.config.update(name, ",".join(map(str, gpus)))


def _assigned_already(gpus: int, processes: int) -> bool:
    """Whether Slurm or the user has made different GPUs visible to each process."""
    if _named() is None:
        return gpus < processes and not supported()
    per_task = os.environ.get("SLURM_GPUS_PER_TASK", "").rpartition(":")[2]
    on_host = int(os.environ.get("SLURM_GPUS_ON_NODE") or _installed())
    return gpus < processes or gpus < on_host or str(gpus) == per_task


def _named() -> int | None:
    """Number of GPUs listed in the first of `_VISIBLE` that is set; None: none is."""
    for name in _VISIBLE:
        if name in os.environ:
            # CUDA ignores what follows an invalid entry, such as -1.
            is_gpu = re.compile(r"\s*(\d+|(GPU|MIG)-.+)").fullmatch
            return len(list(itertools.takewhile(is_gpu, os.environ[name].split(","))))
    return None


def _installed() -> int:
    """Number of NVIDIA GPUs on this host or in this container."""
    command = ["nvidia-smi", "--list-gpus"]
    try:
        listed = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    except (OSError, subprocess.SubprocessError):
        return 0
    return sum(line.startswith("GPU ") for line in listed.stdout.splitlines())


def _on_this_host(counts: str | None) -> int:
    """Reads a local size, or this host's part of Slurm's list; 0 if there is none."""
    # "2(x3),1" is two on each of three hosts, and one on the fourth.
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", counts or "")
    each = [int(count) for count, times in groups for _ in range(int(times or 1))]
    host = int(os.environ.get("SLURM_NODEID") or 0) if len(each) > 1 else 0
    return each[host] if each else 0
