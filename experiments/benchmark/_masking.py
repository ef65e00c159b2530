"""Compares the time that one site needs to encode and mask its values with that of Flower's SecAgg+.

    python -m experiments.benchmark._masking

The values are those of the model in `_sites`. Both programs run alternately in this process, without a
network, and their keys are agreed beforehand. Flower is measured only if the package flwr is installed.
"""

import argparse
import importlib.util
import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ccl_jax.sites.driver.step.fixed_point import Scale
from ccl_jax.sites.driver.step.masks import PIECE_WORDS, Masks
from experiments._tables import sites as tables
from experiments.benchmark import _site_worker
from experiments.study.table_formats import markdown

Masking = Callable[[list[np.ndarray]], list[np.ndarray]]

_LAYERS, _PEERS, _ROUNDS = 6, (2, 7), 5

# The defaults of Flower's SecAggPlusWorkflow.
_CLIPPING_RANGE, _QUANTIZATION_RANGE, _MODULUS = 8.0, 2**22, 2**32


def _make_masking(peers: int) -> Masking:
    """Returns a function that checks the range, encodes and masks, like a leaf of a secure sum."""
    keys = [X25519PrivateKey.generate() for _ in range(peers + 1)]
    public_keys = {site: key.public_key().public_bytes_raw() for site, key in enumerate(keys)}
    masks, scale = Masks(0, keys[0], public_keys), Scale(len(keys))

    def mask(arrays: list[np.ndarray]) -> list[np.ndarray]:
        if not scale.accepts(scale.flags(arrays)):
            raise ValueError("The values do not fit the scale.")
        add_masks = masks.next_sum()(0)
        masked = [np.empty(values.size, np.uint64) for values in arrays]
        for values, words in zip(arrays, masked, strict=True):
            for start in range(0, values.size, PIECE_WORDS):
                piece = slice(start, start + PIECE_WORDS)
                words[piece] = scale.encode(values.reshape(-1)[piece])
                add_masks(words[piece])
        return masked

    return mask


def _make_flower_masking(peers: int) -> Masking:
    """Returns a function that quantizes and masks with the functions of a SecAgg+ client."""
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    from flwr.common.secure_aggregation import ndarrays_arithmetic, quantization, secaggplus_utils

    # A client has a private mask in addition to the pairwise ones.
    seeds = [os.urandom(32) for _ in range(peers + 1)]

    def mask(arrays: list[np.ndarray]) -> list[np.ndarray]:
        shapes = [values.shape for values in arrays]
        words = quantization.quantize(arrays, _CLIPPING_RANGE, _QUANTIZATION_RANGE)
        for seed in seeds:
            masks = secaggplus_utils.pseudo_rand_gen(seed, _MODULUS, shapes)
            words = ndarrays_arithmetic.parameters_addition(words, masks)
        return ndarrays_arithmetic.parameters_mod(words, _MODULUS)

    return mask


def _processor_seconds(mask: Masking, arrays: list[np.ndarray]) -> float:
    start = time.process_time()
    mask(arrays)
    return round(time.process_time() - start, 4)


def main() -> None:
    """Prints every measurement, and then the medians."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--records", type=Path, help="the file to overwrite with the records")
    flags = parser.parse_args()
    builders = {"ccl_jax": _make_masking}
    if importlib.util.find_spec("flwr"):
        builders["flower"] = _make_flower_masking
    else:
        print("Skipping Flower, because the package flwr is not installed.")
    arrays = _site_worker.initial_weights(_LAYERS)
    entries = sum(values.size for values in arrays)
    records = []
    for peers in _PEERS:
        programs = {name: build(peers) for name, build in builders.items()}
        for _ in range(_ROUNDS):
            seconds = {name: _processor_seconds(mask, arrays) for name, mask in programs.items()}
            records.append({"entries": entries, "peers": peers, "seconds": seconds})
            print(json.dumps(records[-1]), flush=True)
    if flags.records:
        flags.records.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    print(markdown(tables.masking(records)))


if __name__ == "__main__":
    main()
