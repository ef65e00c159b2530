"""Selects a model by site name, from a site report or a run of sites, for `predict` and `export`."""

import re
from pathlib import Path
from typing import NamedTuple

from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.loading import LoadedRun
from experiments import trained
from experiments._support.commands import FlagValues
from experiments.site_report import final_models

ALONE = "alone:"
HELP = f"a site's name, or {ALONE}SITE for the model that a site of a report trains alone"


class Selection(NamedTuple):
    """The model that --run and --agent select.

    Attributes:
      run: The run that holds the model.
      agent: Its agent; None for the consensus model, and for --agent=all.
      description: What a report on the model calls it, if it was selected by name; otherwise "".
      is_final: Whether it is a final model of a site report, which has no test images.
    """

    run: LoadedRun
    agent: int | None
    description: str = ""
    is_final: bool = False


def select(values: FlagValues, allow_all: bool = False) -> Selection:
    """Loads the model that the flags name. With `allow_all`, --agent=all is accepted."""
    name = values.agent
    is_joint = name == trained.CONSENSUS or (allow_all and name == trained.ALL)
    if values.run is not None and final_models.is_report(Path(values.run)):
        if values.checkpoint != "last":
            raise ValueError("The final models of a report have no checkpoints. Omit --checkpoint.")
        return _from_report(Path(values.run), None if is_joint else name)
    run = trained.load(values)
    if is_joint:
        return Selection(run, None)
    # A number has always meant an agent, also if a site is named by a number.
    agents = [] if name.isdecimal() else _agents_by_site(run).get(name, [])
    if len(agents) > 1:
        raise ValueError(
            f"The site {name} has the agents {agents[0]} to {agents[-1]}. Pass one of these numbers "
            "as --agent."
        )
    if agents:
        return Selection(run, agents[0], f"model of {name}")
    try:
        return Selection(run, trained.agent(values, run))
    except ValueError as error:
        if sites := _agents_by_site(run):
            raise ValueError(f"{error} Its sites are: {', '.join(sites)}.") from None
        raise


def _from_report(report: Path, name: str | None) -> Selection:
    sites = final_models.site_names(report)
    if name is None:
        return Selection(
            final_models.load(report, final_models.TOGETHER), None, "final consensus model", True
        )
    site = name if name in sites else name.removeprefix(ALONE)
    if site not in sites:
        raise ValueError(
            f"--agent={name} is not a site of the report in {report}. Pass {trained.CONSENSUS}, SITE "
            f"or {ALONE}SITE, where SITE is one of: {', '.join(sites)}."
        )
    number = sites.index(site)
    if site == name or len(sites) == 1:
        run = final_models.load(report, final_models.TOGETHER)
        return Selection(run, number, f"final model of {site}", True)
    run = final_models.load(report, final_models.alone(number))
    return Selection(run, 0, f"final model of {site}, trained alone", True)


def _agents_by_site(run: LoadedRun) -> dict[str, list[int]]:
    """The sites whose models a run directory holds, with the positions of their agents."""
    directory = RunDirectory(run.directory)
    if directory.own_agents() is None:
        return {}
    partition = directory.read_json("partition.json")
    agents: dict[str, list[int]] = {}
    for agent, site in enumerate(partition["domain_by_agent"]):
        # A simulation stores the folder north as "site 0 (north)".
        name = re.sub(rf"^site {site} \((.*)\)$", r"\1", partition["domains"][site])
        agents.setdefault(name, []).append(agent)
    return agents
