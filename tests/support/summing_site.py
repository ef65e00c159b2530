"""One of the three `array_sites` as a process, which computes two sums and then trains.

python -m tests.support.summing_site FOLDER NAME [FAULT]

The process kills itself at the FAULT "sending", "storing" or "training". Without a fault, b ends
the run after a few steps. The other sites train slowly until then, with or without b.
"""

import itertools
import os
import signal
import sys
import time
from pathlib import Path

import numpy as np

import ccl_jax
from ccl_jax.sites.driver import stored_sums
from ccl_jax.sites.driver.step import secure_sums
from tests.support import array_sites


def kill(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def main(folder, name, fault=""):
    folder, steps = Path(folder), itertools.count(1)
    if fault == "sending":
        secure_sums.total = kill
    if fault == "storing":
        stored_sums.write = kill
    x = np.float64(array_sites.X[array_sites.SHARDS[array_sites.NAMES.index(name)]])
    common = {"sites": folder / "sites.toml", "name": name, "workdir": folder / name}
    common |= {"topology": array_sites.RING, "patience": 1, "trust_peers": True}
    count, sums = ccl_jax.sum_over_sites((len(x), x.sum(axis=0)), label="mean", **common)
    own_squares = np.square(x - sums / count).sum(axis=0)
    squares = ccl_jax.sum_over_sites(own_squares, label="variance", **common)
    np.save(folder / f"{name}.npy", [sums / count, squares / count])

    def on_step(*_):
        time.sleep(0.1)
        if name == "b" and next(steps) == 3:
            if fault == "training":
                kill()
            raise ccl_jax.StopTraining

    options = {"steps": 10_000, "on_step": on_step, "min_sites": 2, "patience": 3}
    array_sites.train(array_sites.classifier(), folder, name, **options)


if __name__ == "__main__":
    main(*sys.argv[1:])
