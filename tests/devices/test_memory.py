"""What the C library keeps: seen by the page faults of a process of its own."""

import platform
import subprocess
import sys

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax import lowering, models
from ccl_jax.devices import memory
from ccl_jax.runs.adapters import images

# Threads that begin after the call, as JAX's do, fill 100 MB again and again.
PROGRAM = """
import resource, sys, threading
from ccl_jax.devices import memory

def fill():
    b"x" * (100 << 20)  # More than a heap of a thread's own can hold, which is 64 MB.

def in_thread():
    thread = threading.Thread(target=fill)
    thread.start()
    thread.join()

if sys.argv[1] == "keep":
    memory.share_main_heap()
    memory.keep_freed()
in_thread()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(5):
    in_thread()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def faults(mode: str) -> int:
    """Page faults once the first thread is done."""
    command = [sys.executable, "-c", PROGRAM, mode]
    return int(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it is glibc that is told")
def test_memory_is_kept_from_step_to_step():
    kept, given_back = faults("keep"), faults("no")
    assert kept < 2000 < given_back


@pytest.mark.parametrize(
    "name, batch_size, large",
    [
        ("digits-cnn", 32, False),
        ("lenet5", 32, False),
        ("resnet8", 32, True),
        ("vgg11", 32, True),
        ("lenet5", 256, True),
        ("resnet8", 2, False),
    ],
)
def test_large_steps_are_those_of_large_models_or_batches(name, batch_size, large, monkeypatch):
    asked = []
    monkeypatch.setattr(memory, "keep_freed", lambda: asked.append(True))
    shape = {"digits-cnn": (8, 8, 1), "lenet5": (28, 28, 1)}.get(name, (32, 32, 3))
    images.prepare_memory(models.make(name, 10), shape, batch_size)
    assert bool(asked) is large


@pytest.mark.parametrize(
    "features, batch_size, platform_name, large",
    [
        (8, 4, "cpu", False),
        (1 << 20, 1, "cpu", True),
        (1 << 12, 1 << 11, "cpu", True),
        (1 << 20, 1, "gpu", False),
    ],
)
def test_a_users_step_keeps_large_buffers(features, batch_size, platform_name, large, monkeypatch):
    asked = []
    monkeypatch.setattr(memory, "keep_freed", lambda: asked.append(True))
    ring = ccl_jax.graphs.make("ring", 4)
    init, step = ccl_jax.make_train_step(lambda w, x: x * w[None], ring, "dsgd", learning_rate=0.1)
    inputs, labels = np.zeros((4, batch_size, 1), np.float32), np.zeros((4, batch_size), int)
    state = jax.eval_shape(init, np.zeros(features, np.float32), inputs[0])
    with lowering.compiled_for(platform_name):
        asked.clear()
        jax.eval_shape(step, state, (inputs, labels))
    assert bool(asked) is large


def test_another_c_library_is_left_alone(monkeypatch):
    opened = []
    monkeypatch.setattr(memory.ctypes, "CDLL", lambda name: opened.append(name) or object())
    memory.keep_freed()
    assert opened


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_the_buffers_of_a_medium_step_cause_no_page_faults():
    program = """
import resource, sys
import numpy as np
from ccl_jax.devices import memory

if sys.argv[1] == "keep":
    memory.keep_some_freed()
for step in range(20):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    buffers = [np.ones(1 << 20, np.uint8) for _ in range(24)]
    del buffers
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
    commands = ([sys.executable, "-c", program, choice] for choice in ("keep", "no"))
    kept, given_back = (int(subprocess.check_output(command)) for command in commands)
    assert kept < 100 and given_back > 1000
