"""Every process has the GPUs that it is meant to have: all of its host, or its share of them."""

import os
import socket
from types import SimpleNamespace

import jax
import pytest

from ccl_jax.devices import gpus, hosts

EIGHT = "0,1,2,3,4,5,6,7"


def slurm(
    tasks: int, rank: int, here: str, local: int, node: int = 0, **more: str
) -> dict[str, str]:
    """What srun tells a process."""
    return {
        "SLURM_JOB_ID": "1",
        "SLURM_STEP_NODELIST": "node[1-4]",
        "SLURM_NTASKS": str(tasks),
        "SLURM_PROCID": str(rank),
        "SLURM_STEP_TASKS_PER_NODE": here,
        "SLURM_LOCALID": str(local),
        "SLURM_NODEID": str(node),
        **more,
    }


def open_mpi(tasks: int, rank: int, here: int, local: int) -> dict[str, str]:
    """What mpirun tells a process."""
    return {
        "OMPI_MCA_orte_hnp_uri": "1531576320.0;tcp://127.0.0.1:34911",
        "OMPI_COMM_WORLD_SIZE": str(tasks),
        "OMPI_COMM_WORLD_RANK": str(rank),
        "OMPI_COMM_WORLD_LOCAL_SIZE": str(here),
        "OMPI_COMM_WORLD_LOCAL_RANK": str(local),
    }


@pytest.fixture
def join(monkeypatch, tmp_path):
    """Joins with these variables and GPUs installed; returns the GPUs that JAX is told to take."""
    for name in list(os.environ):
        if name.startswith(("SLURM_", "OMPI_", "PMI_", "MPI_", "CUDA_", "HIP_", "ROCR_")):
            monkeypatch.delenv(name)
    asked = []
    monkeypatch.setattr(jax.distributed, "initialize", lambda *a, **k: asked.append((a, k)))
    monkeypatch.setattr(hosts, "_address_among_all", lambda: None)  # It asks them.
    monkeypatch.setattr(gpus, "supported", lambda: True)
    monkeypatch.setenv("PATH", str(tmp_path))

    def join(environment, *given, installed=0):
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        smi = tmp_path / "nvidia-smi"
        smi.write_text("#!/bin/sh\n" + "echo 'GPU 0: NVIDIA H200 (UUID: GPU-0)'\n" * installed)
        smi.chmod(0o700)
        assert hosts.join(*given, find=not given)
        ((positional, named),) = asked
        assert positional == (given or (None, None, None))
        return named["local_device_ids"]

    return join


@pytest.fixture
def port():
    """Of a socket that is the test's own: the way to a coordinator is looked up."""
    with socket.socket() as probe:  # The coordinator needs the same port for TCP.
        probe.bind(("127.0.0.1", 0))
        address = probe.getsockname()
    with socket.socket(type=socket.SOCK_DGRAM) as own:
        own.bind(address)
        yield address[1]


# The second is this host, but no name that only it can use.
@pytest.mark.parametrize("host", [None, "0.0.0.0"], ids=["found", "given"])
@pytest.mark.parametrize(
    "environment", [slurm(2, 0, "1(x2)", 0), open_mpi(2, 0, 1, 0)], ids=["slurm", "open mpi"]
)
def test_one_process_on_a_host_has_all_its_gpus(environment, host, port, join):
    given = (f"{host}:{port}", 2, 0) if host else ()
    assert join(environment, *given, installed=8) == []


SHARED = {
    "slurm": (slurm(5, 3, "2(x2),1", 1, node=1), 8, [4, 5, 6, 7]),
    "slurm, the last host": (slurm(5, 4, "2(x2),1", 0, node=2), 8, []),
    "slurm, which names them": (slurm(4, 2, "4", 2, CUDA_VISIBLE_DEVICES=EIGHT), 0, [4, 5]),
    "slurm, for MPI": (slurm(2, 1, "2", 1, PMI_SIZE="2", PMI_RANK="1"), 2, [1]),
    "open mpi": (open_mpi(4, 3, 2, 1), 8, [4, 5, 6, 7]),
    "not all can be used": (open_mpi(3, 2, 3, 2), 8, [4, 5]),
    "each has its own": (slurm(4, 3, "4", 3, CUDA_VISIBLE_DEVICES="0"), 4, []),
    "each has two of its own": (
        slurm(2, 1, "2", 1, CUDA_VISIBLE_DEVICES="0,1", SLURM_GPUS_ON_NODE="4"),
        2,
        [],
    ),
    "the same, as asked for": (
        slurm(2, 1, "2", 1, CUDA_VISIBLE_DEVICES="0,1", SLURM_GPUS_PER_TASK="h200:2"),
        2,
        [],
    ),
    "unknown to us": (slurm(2, 1, "2", 1), 0, None),
    "none to be seen": (slurm(2, 1, "2", 1, CUDA_VISIBLE_DEVICES=""), 8, []),
    "chosen for JAX": (slurm(1, 0, "1", 0, JAX_LOCAL_DEVICE_IDS="3"), 8, None),
}


@pytest.mark.parametrize("environment, installed, own", SHARED.values(), ids=SHARED)
def test_several_processes_on_a_host_share_its_gpus(environment, installed, own, join, capsys):
    assert join(environment, installed=installed) == own
    assert capsys.readouterr().err == ""


def test_the_first_process_of_a_host_says_what_each_has(port, join, capsys):
    assert join({}, f"localhost:{port}", 2, 0, installed=4) == [0, 1]
    assert capsys.readouterr().err == "2 processes on this host, 2 GPUs each\n"


def test_processes_that_a_job_has_not_started_go_by_their_flags(port, join):
    assert join(slurm(1, 0, "1", 0), f"127.0.0.1:{port}", 2, 1, installed=8) == [4, 5, 6, 7]


def test_more_processes_than_gpus_are_refused(port, join):
    with pytest.raises(ValueError, match=r"2 processes.* 1 GPU"):
        join({}, f"localhost:{port}", 2, 0, installed=1)


def test_a_jax_without_gpus_does_not_mind_how_few_there_are(port, join, monkeypatch):
    monkeypatch.setattr(gpus, "supported", lambda: False)
    assert join({}, f"localhost:{port}", 2, 0, installed=1) == []


@pytest.mark.parametrize(
    "platforms, plugin, supported",
    [
        (None, True, True),
        ("cuda,cpu", True, True),
        ("gpu", True, True),
        ("cpu", True, False),
        ("tpu,cpu", True, False),
        (None, False, False),
    ],
)
def test_whether_jax_uses_gpus(platforms, plugin, supported, monkeypatch):
    monkeypatch.setattr(jax, "config", SimpleNamespace(values={"jax_platforms": platforms}))
    monkeypatch.setattr(gpus.importlib.util, "find_spec", lambda name: name if plugin else None)
    assert gpus.supported() == supported


@pytest.mark.parametrize(
    "seen, workers, own",
    [
        ("0,1,2,3", 2, [[0, 1], [2, 3]]),
        ("GPU-5,GPU-7", 2, [[0], [1]]),
        ("6,7", 3, [[0], [1], [0]]),
        ("0,-1,1", 2, [[0], [0]]),
        ("NoDevFiles", 2, [[], []]),
        ("0,1", 1, [[]]),
    ],
)
def test_workers_share_the_gpus_that_can_be_seen(seen, workers, own, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", seen)
    monkeypatch.setattr(gpus, "supported", lambda: True)
    assert gpus.split(workers) == own
