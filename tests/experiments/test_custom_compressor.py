"""A compressor in an extension: in a command, in the checksums of runs and studies, and at sites."""

import json
import sys

import pytest

import ccl_jax
from ccl_jax._core import syntax
from ccl_jax.runs.inputs import changes, code, describe
from ccl_jax.runs.preparation import run_inputs
from experiments import extensions
from experiments.study import inputs
from tests.support import array_sites, real_sites, tiny_main
from tests.support.messages import assert_mentions

RAND_K = """
import jax
import jax.numpy as jnp
from ccl_jax.network import compression

@compression.register("rand-k", summary="random entries")
def rand_k(count: int):
    def compress(x, key):
        return jnp.where(jax.random.permutation(key, x.size) < count, x, 0)
    return compress, lambda size: 8 * count
"""
FLAGS = ("--algorithm=choco-sgd", "--compression=rand-k:5", "--devices=1", "--nofigures", "--quiet")


@pytest.fixture
def extension(tmp_path, registries):
    file = tmp_path / "my_compressor.py"
    file.write_text(RAND_K)
    yield file
    sys.modules.pop(file.stem, None)


def test_the_checksums_of_runs_and_studies_cover_it(extension):
    extensions.load(str(extension))
    config = ccl_jax.Config(dataset="digits", compression="rand-k:5")
    checksum = syntax.checksum(RAND_K.encode())
    assert code.users_files(run_inputs.of_code(config)) == {
        f"{extension.name} of compressor rand-k": checksum
    }
    assert code.users_files(run_inputs.of_code(config.replace(compression="sign"))) == {}

    before = inputs.of(config)
    extension.write_text(RAND_K.replace("8 * count", "4 * count + 4"))
    extensions.load(str(extension))
    changed = describe(changes(before, inputs.of(config)))
    assert changed == f"{extension.name} of compressor rand-k"


@pytest.mark.slow
def test_a_run_counts_its_bytes_and_resumes_exactly(extension, tmp_path):
    def train(folder, *flags):
        flags = (*FLAGS, f"--extension={extension}", f"--workdir={tmp_path / folder}", *flags)
        assert tiny_main.main(["x", "--schedule=constant", *flags]) == 0
        return json.loads((tmp_path / folder / "summary.json").read_text())

    whole = train("whole", "--epochs=2")
    # Each agent sends four arrays to two neighbours.
    assert whole["bytes_sent_per_agent"] == whole["steps"] * 2 * 4 * 8 * 5
    train("resumed", "--epochs=1")
    resumed = train("resumed", "--epochs=2", "--resume")
    assert resumed["consensus_distance"] == whole["consensus_distance"]


def test_train_at_site_refuses_it(extension, tmp_path):
    extensions.load(str(extension))
    real_sites.write_site_file(tmp_path, array_sites.NAMES)
    program = array_sites.classifier("choco-sgd", compression="rand-k:5")
    with pytest.raises(ValueError) as caught:
        array_sites.train(program, tmp_path, "a")
    assert_mentions(caught.value, "rand-k:5", "does not work at sites", "int8")
