"""The flags of the command `report`."""

from absl import flags

from ccl_jax._core import ranges
from ccl_jax.network import Speeds
from ccl_jax.network.settings import SPEED_SETTINGS
from ccl_jax.runs.config import Config
from experiments.study import command, timer
from experiments.study.timer import Assumptions


def define() -> flags.FlagValues:
    """Returns the flags that select a study, with the flags for speeds and `--all`."""
    values, defaults = command.define(), timer.DEFAULTS
    by_agent = "one value, or a comma-separated list by agent"
    values.define_texts(
        bandwidth_mbps=f"modelled Mbit/s of an agent; {by_agent}; default: the run's own speeds, or "
        f"{defaults.bandwidth_mbps:g}",
        latency_ms="modelled one-way latency; one value, or a CSV file with the columns a, b and "
        f"latency_ms; default: the run's own speeds, or {defaults.latency_ms:g}",
        seconds_per_step=f"modelled computation per step; {by_agent}; overrides --gflops",
    )
    gflops = f"modelled GFLOP/s of an agent; default: the run's own speeds, or {defaults.gflops:g}"
    flags.DEFINE_float("gflops", None, gflops, 1e-9, flag_values=values)
    flags.DEFINE_bool("all", False, "regenerate every report in --results", flag_values=values)
    return values


def assumptions(values: flags.FlagValues) -> Assumptions:
    """Reads the flags for speeds as the training commands do. The runs decide whether a list fits."""
    config = Config().replace(**{name: values[name].value for name in SPEED_SETTINGS})
    speeds = {name: getattr(config, name) for name in SPEED_SETTINGS}
    for name in ("seconds_per_step", "bandwidth_mbps"):
        if (given := speeds[name]) is not None:
            Speeds(**{name: given}).for_agents(str(given).count(",") + 1)
    if (gflops := values["gflops"].value) is not None:
        ranges.check_range("gflops", gflops, ranges.POSITIVE)
    return Assumptions(**speeds, gflops=gflops)
