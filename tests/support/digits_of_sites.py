"""Runs of sites for tests: digits of some classes each, in a file for each site.

`python -m tests.support.digits_of_sites FLAGS` is experiments.site with the model mlp. With the
additional flag --slow_while=FILE, every step takes longer by the seconds in that file while it exists.
With --step_file=FILE, the site writes the number of each step that it has computed to that file.
"""

import contextlib
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from sklearn.datasets import load_digits

import ccl_jax
from ccl_jax.models import hub
from ccl_jax.models.vit import ViT
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver.step.site_step import SiteStep
from experiments import site
from tests.support import tiny_main  # noqa: F401 (registers the model mlp)

# Numbers of training images; sites lack classes, and one has five times the images of another.
SITES = {
    "a": ((0, 1, 2), 40),
    "b": ((1, 2, 3), 100),
    "c": ((0, 3), 20),
    "d": ((2, 3), 30),
    "e": ((0, 1), 50),
}
TESTS = 10

COMMON = ("--dataset=npz", "--model=mlp", "--noprogress", "--nofigures", "--checkpoint_every=1")
CLASSES = "--class_names=digit 0,digit 1,digit 2,digit 3"
GOSSIP = "--algorithm=qg-dsgdm-n"
# 25 steps per epoch, for tests that interrupt a run at a certain step.
MANY_STEPS = "--batch_size=4"


def write(folder: Path, names: str = "abc") -> None:
    """Writes `a.npz`, `b.npz` ...; no image is in two of them."""
    digits = load_digits()
    images = (digits.images * 15).astype(np.uint8)[..., None]
    free = np.ones(len(images), bool)
    for name in names:
        classes, number = SITES[name]
        chosen = np.flatnonzero(free & np.isin(digits.target, classes))[: number + TESTS]
        free[chosen] = False
        numbers = np.array([classes.index(label) for label in digits.target[chosen]])
        np.savez(
            folder / f"{name}.npz",
            train_images=images[chosen[TESTS:]],
            train_labels=numbers[TESTS:],
            test_images=images[chosen[:TESTS]],
            test_labels=numbers[:TESTS],
            class_names=np.array([f"digit {k}" for k in classes]),
        )


def save_network(folder: Path, seed: int) -> str:
    """Saves a vision transformer for these digits, as if it were pretrained; returns its name."""
    network = ViT(0, patch_size=4, width=8, depth=2, heads=2, hidden=16)
    variables = jax.jit(network.init)(jax.random.key(seed), jnp.zeros((1, 8, 8, 3)))
    hub.save(folder, network, variables, mean=(0.3,) * 3, std=(0.4,) * 3)
    return f"hub:{folder}"


def simulate(data: Path, workdir: Path, *flags: str) -> int:
    return site.main(["site", f"--simulate={data}", *COMMON, f"--workdir={workdir}", *flags])


def assert_same_run(simulated: Path, real: Path, names: str) -> None:
    """The models and the test results at all sites equal those of the simulation, up to rounding."""
    together, wanted = ccl_jax.load_run(simulated), RunDirectory(simulated).summary()
    for number, name in enumerate(names):
        own, found = ccl_jax.load_run(real / name), RunDirectory(real / name).summary()
        jax.tree.map(
            lambda x, y: np.testing.assert_allclose(x, y, atol=2e-5),
            (own.variables(0), own.consensus),
            (together.variables(number), together.consensus),
        )
        for kind in ("local", "consensus"):
            key = f"{kind}_accuracy_site_{number}"
            assert found[key] == wanted[key]


def assert_identical_runs(first: Path, second: Path, names: str) -> None:
    """The models of two runs of real sites are equal to the bit."""
    for name in names:
        runs = [ccl_jax.load_run(folder / name) for folder in (first, second)]
        jax.tree.map(np.testing.assert_array_equal, *((x.variables(0), x.consensus) for x in runs))


def slow_down_while(file: Path) -> None:
    step = SiteStep.__call__

    def slow_step(*arguments):
        with contextlib.suppress(OSError, ValueError):
            time.sleep(float(file.read_text()))
        return step(*arguments)

    SiteStep.__call__ = slow_step


def report_steps(file: Path) -> None:
    step = SiteStep.__call__

    def reported_step(*arguments):
        state, metrics = step(*arguments)
        file.with_suffix(".new").write_text(str(int(state.step)))
        file.with_suffix(".new").replace(file)
        return state, metrics

    SiteStep.__call__ = reported_step


if __name__ == "__main__":
    for prefix, apply in {"--slow_while=": slow_down_while, "--step_file=": report_steps}.items():
        for flag in [flag for flag in sys.argv if flag.startswith(prefix)]:
            sys.argv.remove(flag)
            apply(Path(flag.removeprefix(prefix)))
    sys.exit(site.main())
