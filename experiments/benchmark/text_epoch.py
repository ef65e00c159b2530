"""Times an epoch of the task "text" with 16 agents, compared with peft and dynamic padding.

    pip install '.[torch]'
    taskset -c 0 python -m experiments.benchmark.text_epoch --data_dir=ag_news.csv

The table has the columns text and topic. peft gets the same batches, each padded to its longest text,
and accumulates the agents' gradients in one adapter. Like the task, it trains without dropout and with
a frozen factor A, unless it has its usual settings. The contenders take their steps in turns.
"""

import itertools
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
import torch
from absl import flags

import ccl_jax
from ccl_jax.runs.fitting import Fitter
from ccl_jax.tasks.text import model
from ccl_jax.training import programs
from experiments._support import commands, workload

MODEL = "hub:sentence-transformers/all-MiniLM-L6-v2"
STEPS_PER_ROUND = 2


def our_steps(fitter: Fitter) -> Callable[[int], None]:
    """Compiles the step of a run, and returns a function that continues its first epoch."""
    plan, feed = fitter.run.plan, fitter.feed
    state, constants = plan.put(fitter.first_state()), plan.replicate(feed.constants)
    begin = programs.compile_chunks(fitter.make_data_step(), {1}, state, constants, feed.item, plan)
    batches = itertools.cycle(feed.epoch(1))

    def run(steps: int) -> None:
        nonlocal state
        for batch in itertools.islice(batches, steps):
            state = jax.block_until_ready(begin(state, [batch])[0])

    return run


def peft_steps(fitter: Fitter, is_usual: bool) -> Callable[[int], None]:
    """Like `our_steps`, with PyTorch's fused attention."""
    module, _ = model.build(fitter.run.model)
    module.train(is_usual).set_attn_implementation("sdpa")
    for name, parameter in module.named_parameters():
        parameter.requires_grad &= is_usual or ".lora_A." not in name
    trained = [x for x in module.parameters() if x.requires_grad]
    optimizer, batches = torch.optim.Adam(trained), itertools.cycle(fitter.feed.epoch(1))

    def run(steps: int) -> None:
        for inputs, labels, _ in itertools.islice(batches, steps):
            optimizer.zero_grad()
            for agent, length in enumerate(inputs["attention_mask"].sum(axis=2).max(axis=1)):
                own = {name: torch.tensor(x[agent, :, :length]) for name, x in inputs.items()}
                module(**own, labels=torch.tensor(labels[agent]).long()).loss.backward()
            optimizer.step()

    return run


def main(argv: Sequence[str] | None = None) -> int:
    """Measures and prints the CPU times; returns the exit code."""
    values: Any = commands.FlagValues().define_texts(data_dir="the table of texts")
    flags.DEFINE_string("model", MODEL, "the pretrained model", flag_values=values)
    flags.DEFINE_integer(
        "steps", None, "the steps to time; default: an epoch", STEPS_PER_ROUND, flag_values=values
    )

    def body() -> None:
        columns = {"text_column": "text", "label_column": "topic", "data_dir": values.data_dir}
        config = ccl_jax.Config(
            task="text", model=values.model, **columns, agents=16, devices=1, epochs=1
        )
        fitter = Fitter(ccl_jax.prepare(config))
        start = time.process_time()
        contenders = {"ccl_jax": our_steps(fitter)}
        print(f"ccl_jax compiles in {time.process_time() - start:.0f} s")
        contenders["peft"] = peft_steps(fitter, is_usual=False)
        contenders["peft with its usual settings"] = peft_steps(fitter, is_usual=True)
        rounds = (values.steps or fitter.feed.steps) // STEPS_PER_ROUND
        for name, seconds in workload.alternate(contenders, rounds, STEPS_PER_ROUND).items():
            print(f"{name}: {np.mean(seconds.cpu) * fitter.feed.steps:.0f} s per epoch")

    return commands.run(body, values, argv, __doc__)


if __name__ == "__main__":
    sys.exit(main())
