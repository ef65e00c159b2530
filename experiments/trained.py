"""Flags that `predict` and `export` share: which run, which checkpoint, whose model."""

from pathlib import Path

from absl import flags

from ccl_jax.runs.api import load_run
from ccl_jax.runs.loaded_run import LoadedRun
from experiments._support.commands import FlagValues

CONSENSUS, ALL, PERSONAL = "consensus", "all", "personal:"


def define(whose: str) -> FlagValues:
    """The flags that both have; `whose` says what `--agent` may be."""
    values = FlagValues().define_texts(
        run="run directory",
        model="FILE.py:NAME, if the run was trained with a model from a file",
        times="for a time to an event: comma-separated times at which to give the risk; default: the "
        "run's own",
    )
    text = "checkpoint to load: last, best (highest consensus accuracy) or a step number"
    flags.DEFINE_string("checkpoint", "last", text, flag_values=values)
    flags.DEFINE_string("agent", CONSENSUS, f"model to use: {whose}", flag_values=values)
    return values


def load(values: FlagValues) -> LoadedRun:
    """The run that the flags name; ValueError if there is none, or it cannot be loaded."""
    if values.run is None:
        raise ValueError("--run is required. Pass the directory of a training run as --run=DIR.")
    if Path(values.run, "record.json").exists() and not Path(values.run, "checkpoints").exists():
        raise ValueError(
            f"{values.run} belongs to a study, and studies do not save models. Train the run again "
            "in Python with ccl_jax.train(ccl_jax.Config(**settings).replace(workdir=None, "
            "resume=False)), where `settings` is the content of its config.json."
        )
    run = load_run(values.run, values.checkpoint, model=values.model)
    if values.times is None:
        return run
    try:
        times = [float(text) for text in values.times.split(",")]
    except ValueError:
        raise ValueError(f"--times is {values.times!r}. Pass numbers, such as 365,1826.") from None
    return run.at_times(times)


def agent(values: FlagValues, run: LoadedRun) -> int | None:
    """The agent that the flags name; None for the consensus model."""
    if values.agent == CONSENSUS:
        return None
    number = values.agent.removeprefix(PERSONAL) if run.is_personal else values.agent
    if not number.isdecimal() or int(number) >= run.config.agents:
        if run.is_personal and run.config.agents == 1:
            raise ValueError(f"{run.directory} has only one personal model. Pass --agent=personal.")
        choices = f"{PERSONAL}K, where K is" if run.is_personal else f"{CONSENSUS} or"
        raise ValueError(
            f"--agent={values.agent} is not an agent of {run.directory}. Pass {choices} a number "
            f"from 0 to {run.config.agents - 1}."
        )
    return int(number)
