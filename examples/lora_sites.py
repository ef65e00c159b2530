"""Three sites with different kinds of text fine-tune DistilGPT2 with LoRA, alone and together.

    python examples/lora_sites.py
    python examples/lora_sites.py --text=law=law.txt --text=news=news.txt --text=tales=tales.txt

The sites are processes that communicate over TLS on 127.0.0.1. They send and save only the adapters,
and mask their gradients. Masks hide nothing between two sites, so two sites need --trust_peers.
On separate machines, start one site on each, with the site file of docs/sites.md:

    python examples/lora_sites.py --sites=sites.toml --text=berlin=own.txt
"""

import argparse
import functools
import sys
from pathlib import Path
from typing import Any, NamedTuple

import gpt2
import gpt2_text
import jax
import jax.numpy as jnp
import local_sites
import numpy as np
import optax
import safetensors.flax

import ccl_jax
from ccl_jax.runs.checkpoints import Stopped

LENGTH, FEWEST_ROWS, HELD_OUT_ROWS = 64, 40, 32
BATCH_SIZE = 8  # A masked total must hold 16 rows of the other sites.
RANK, LEARNING_RATE = 8, 0.002


class Rows(NamedTuple):
    """The text of one site, as rows of LENGTH + 1 tokens."""

    train: np.ndarray
    held_out: np.ndarray


def make_rows(name: str, tokens: list[int], steps: int) -> Rows:
    """Holds out the last tenth of a text, and draws the rows of all steps from the remainder."""
    count = len(tokens) // (LENGTH + 1)
    if count < FEWEST_ROWS:
        raise ValueError(
            f"The text of {name} has {len(tokens):,} tokens. Pass a text with at least "
            f"{FEWEST_ROWS * (LENGTH + 1):,}."
        )
    rows = np.array(tokens[: count * (LENGTH + 1)], np.int32).reshape(count, -1)
    rng = np.random.default_rng(0)
    train, held_out = map(rng.permutation, np.split(rows, [count - count // 10]))
    # Short texts are repeated, so that every site has full batches and the same weight.
    return Rows(np.resize(train, (steps * BATCH_SIZE, LENGTH + 1)), held_out[:HELD_OUT_ROWS])


def load_model(checkpoint: Path) -> tuple[Any, dict[str, gpt2.Arrays]]:
    """Returns the forward pass and the initial parameters, which are the same at every site."""
    weights = gpt2.load_weights(checkpoint)
    params = {"weights": weights, "adapters": gpt2.init_adapters(weights, RANK, jax.random.key(0))}
    return functools.partial(gpt2.apply, gpt2.load_config(checkpoint)), params


def next_token_loss(logits: jax.Array, targets: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean(axis=-1)


def make_optimizer(steps: int) -> optax.GradientTransformation:
    return optax.adam(optax.cosine_decay_schedule(LEARNING_RATE, steps))


def train_together(
    model: Any,
    params: Any,
    rows: np.ndarray,
    name: str,
    sites: Path,
    workdir: Path,
    trust_peers: bool,
) -> gpt2.Arrays:
    """Returns the adapters that all sites train with the mean of their gradients."""
    names = local_sites.site_names(sites)
    steps = len(rows) // BATCH_SIZE
    _, step = ccl_jax.make_train_step(
        model,
        ccl_jax.graphs.make("ring", len(names)),
        "tree-all-reduce",
        hyperparameters={"optimizer": make_optimizer(steps)},
        loss_fn=next_token_loss,
        trainable={"weights": False, "adapters": True},
    )
    result = ccl_jax.train_at_site(
        step,
        params,
        (rows[:, :-1], rows[:, 1:]),
        batch_size=BATCH_SIZE,
        steps=steps,
        sites=sites,
        name=name,
        workdir=workdir,
        trust_peers=trust_peers,
        progress=name == names[0],  # The sites may share a terminal.
    )
    return result.consensus[0]["adapters"]


def train_alone(model: Any, params: Any, rows: np.ndarray) -> gpt2.Arrays:
    """Returns the adapters that one site trains on the same rows, without the other sites."""
    batches = rows.reshape(-1, BATCH_SIZE, LENGTH + 1)
    optimizer = make_optimizer(len(batches))

    def loss(adapters: gpt2.Arrays, weights: gpt2.Arrays, batch: jax.Array) -> jax.Array:
        logits = model({"weights": weights, "adapters": adapters}, batch[:, :-1])
        return next_token_loss(logits, batch[:, 1:]).mean()

    @jax.jit
    def step(adapters: Any, state: Any, weights: gpt2.Arrays, batch: jax.Array) -> tuple[Any, Any]:
        updates, state = optimizer.update(jax.grad(loss)(adapters, weights, batch), state)
        return optax.apply_updates(adapters, updates), state

    adapters, state = params["adapters"], optimizer.init(params["adapters"])
    for batch in batches:
        adapters, state = jax.block_until_ready(step(adapters, state, params["weights"], batch))
    return adapters


def run_site(
    checkpoint: Path, rows: np.ndarray, name: str, sites: Path, workdir: Path, trust_peers: bool
) -> None:
    """Trains one site's adapters together and alone, and saves both."""
    model, params = load_model(checkpoint)
    try:
        together = train_together(model, params, rows, name, sites, workdir / name, trust_peers)
    except (ValueError, ConnectionError, Stopped) as error:
        sys.exit(f"{name}: {error}")
    safetensors.flax.save_file(together, workdir / name / "together.safetensors")
    print(f"Training {name} alone", file=sys.stderr)
    alone = train_alone(model, params, rows)
    safetensors.flax.save_file(alone, workdir / name / "alone.safetensors")


def report(checkpoint: Path, data: dict[str, Rows], workdir: Path) -> None:
    """Prints the perplexity of each model on the held-out rows of each text on this machine."""
    model, params = load_model(checkpoint)

    @jax.jit
    def perplexity(params: Any, rows: jax.Array) -> jax.Array:
        def loss(row: jax.Array) -> jax.Array:
            return next_token_loss(model(params, row[None, :-1]), row[None, 1:])

        return jnp.exp(jax.lax.map(loss, rows, batch_size=BATCH_SIZE).mean())

    files = {f"{name} alone": workdir / name / "alone.safetensors" for name in data}
    files["together"] = workdir / next(iter(data)) / "together.safetensors"
    adapters = {"before training": params["adapters"]}
    adapters |= {label: safetensors.flax.load_file(file) for label, file in files.items()}
    print(f"{'held-out perplexity':<24}", *(f"{name:>10}" for name in data))
    for label, own in adapters.items():
        values = [perplexity(params | {"adapters": own}, rows.held_out) for rows in data.values()]
        print(f"{label:<24}", *(f"{value:10.1f}" for value in values))
    print(f"The adapters are in {workdir}.")


def read_texts(entries: list[str]) -> dict[str, str]:
    texts = {}
    for entry in entries:
        name, _, file = entry.partition("=")
        if not file or name in texts:
            raise ValueError(f"--text is {entry!r}. Pass NAME=FILE, with a new name for each site.")
        try:
            texts[name] = Path(file).expanduser().read_text("utf-8")
        except (OSError, UnicodeError) as error:
            raise ValueError(f"Cannot read {file} ({error}). Pass a text file in UTF-8.") from error
    return texts


def main(arguments: argparse.Namespace) -> None:
    if arguments.steps < 1:
        raise ValueError(f"--steps is {arguments.steps}. Pass at least 1.")
    if bool(arguments.sites) != (len(arguments.text) == 1):
        raise ValueError("Pass one --text with --sites, or at least two without --sites.")
    texts = read_texts(arguments.text) or gpt2_text.installed_texts()
    checkpoint = gpt2.find_checkpoint(arguments.model)
    gpt2.load_config(checkpoint)  # An unsupported model is reported once, and not by every site.
    data = {
        name: make_rows(name, gpt2_text.tokenize(checkpoint, text), arguments.steps)
        for name, text in texts.items()
    }
    names = local_sites.site_names(arguments.sites) if arguments.sites else sorted(data)
    if len(names) == 2 and not arguments.trust_peers:
        raise ValueError(
            "Each of two sites could reconstruct the other's text from its gradients. Add a site, or "
            "pass --trust_peers if both accept this risk."
        )
    sites = arguments.sites or local_sites.site_file(arguments.workdir, data)
    print(f"Training at {', '.join(names)}", file=sys.stderr)
    local_sites.run_in_processes(
        functools.partial(
            run_site, checkpoint, rows.train, name, sites, arguments.workdir, arguments.trust_peers
        )
        for name, rows in data.items()
    )
    report(checkpoint, data, arguments.workdir)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description="Fine-tunes GPT-2 with LoRA at several sites.")
    parser.add_argument(
        "--text",
        action="append",
        default=[],
        metavar="NAME=FILE",
        help="a site and its text, once for each site (default: code, licences and Python's manual)",
    )
    parser.add_argument(
        "--model",
        default="distilbert/distilgpt2",
        help="a GPT-2 model on the Hugging Face Hub, or its folder (default: %(default)s)",
    )
    parser.add_argument(
        "--steps", type=int, default=20, help="the number of training steps (default: %(default)s)"
    )
    parser.add_argument(
        "--workdir",
        type=Path,
        default="runs/lora_sites",
        help="the folder for keys, checkpoints and adapters (default: %(default)s)",
    )
    parser.add_argument("--sites", type=Path, help="a site file; starts only the site of --text")
    parser.add_argument(
        "--trust_peers",
        action="store_true",
        help="accept that the other site could reconstruct this site's text; two sites need it",
    )
    return parser


if __name__ == "__main__":
    parser = make_parser()
    try:
        main(parser.parse_args())
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")
    except KeyboardInterrupt:
        parser.exit(130)
