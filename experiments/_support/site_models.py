"""Selects a model by site name, from a site report or a run of sites, for `predict` and `export`."""

import re
from pathlib import Path
from typing import NamedTuple

from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.loading import with_personal_models
from ccl_jax.runs.storage.directory import RunDirectory
from experiments import trained
from experiments._support.commands import FlagValues
from experiments.site_report import final_models

ALONE, PERSONAL = "alone:", trained.PERSONAL
HELP = (
    f"a site's name, {PERSONAL}AGENT or {PERSONAL}SITE for a personal model, or {ALONE}SITE for the "
    "model that a site of a report trains alone"
)

_MOST_LISTED = 10


class Selection(NamedTuple):
    """The model that --run and --agent select.

    Attributes:
      run: The run that holds the model.
      agent: Its agent; None for the consensus model, and for --agent=all.
      description: What a report on the model calls it, if it was selected by name; otherwise "".
      is_final: Whether it is a final model of a site report, which has no test images.
      is_all: Whether the models of all agents are selected.
    """

    run: LoadedRun
    agent: int | None
    description: str = ""
    is_final: bool = False
    is_all: bool = False


def select(values: FlagValues, allow_all: bool = False) -> Selection:
    """Loads the model that the flags name. With `allow_all`, --agent=all is accepted."""
    is_report = values.run is not None and final_models.is_report(Path(values.run))
    if is_report and values.checkpoint != "last":
        raise ValueError("The final models of a report have no checkpoints. Omit --checkpoint.")
    if is_report:
        return _from_report(Path(values.run), values.agent, allow_all, values.model)
    run, name = trained.load(values), values.agent
    if name == trained.CONSENSUS:
        return Selection(run, None)
    sites = _agents_by_site(run)
    if name not in sites and f"{name}:".startswith(PERSONAL):
        run, name = with_personal_models(run), name.partition(":")[2]
        if not name and run.config.agents == 1:
            return Selection(run, 0)
    if allow_all and name == trained.ALL:
        return Selection(run, None, is_all=True)
    # A number has always meant an agent, also if a site is named by a number.
    agents = [] if name.isdecimal() else sites.get(name, [])
    if len(agents) > 1:
        raise ValueError(
            f"The site {name} has the agents {agents[0]} to {agents[-1]}. Pass one of these numbers "
            "as --agent."
        )
    if agents:
        return Selection(run, agents[0], f"{'personal ' * run.is_personal}model of {name}")
    try:
        return Selection(run, trained.agent(values, run))
    except ValueError as error:
        if sites:
            raise ValueError(f"{error} Its sites are: {', '.join(sites)}.") from None
        if clients := _describe_clients(run, name):
            raise ValueError(f"{error} {clients}") from None
        raise


def _from_report(report: Path, name: str, allow_all: bool, model: str | None) -> Selection:
    sites = final_models.site_names(report)
    is_all = allow_all and name == trained.ALL
    if is_all or name == trained.CONSENSUS:
        run = final_models.load(report, final_models.TOGETHER, model)
        return Selection(run, None, "final consensus model", True, is_all)
    prefix = next((x for x in (ALONE, PERSONAL) if name.startswith(x) and name not in sites), "")
    site = name.removeprefix(prefix)
    if site not in sites:
        raise ValueError(
            f"--agent={name} is not a site of the report in {report}. Pass {trained.CONSENSUS}, SITE, "
            f"{PERSONAL}SITE or {ALONE}SITE, where SITE is one of: {', '.join(sites)}."
        )
    number = sites.index(site)
    if not prefix or len(sites) == 1:
        run = final_models.load(report, final_models.TOGETHER, model)
        return Selection(run, number, f"final model of {site}", True)
    if prefix == PERSONAL:
        run = final_models.load(report, final_models.PERSONAL, model)
        return Selection(run, number, f"final personal model of {site}", True)
    run = final_models.load(report, final_models.alone(number), model)
    return Selection(run, 0, f"final model of {site}, trained alone", True)


def _describe_clients(run: LoadedRun, name: str) -> str:
    """Returns a sentence with the agent of the client `name`, or else of the first clients of a task."""
    if not (run.directory / "partition.json").exists():
        return ""
    agent_of = RunDirectory(run.directory).read_json("partition.json").get("agent_by_client")
    if not agent_of:
        return ""
    if name in agent_of:
        return f"The client {name} belongs to agent {agent_of[name]}."
    listed = [f"{agent} ({client})" for client, agent in agent_of.items()]
    if len(listed) > _MOST_LISTED:
        listed[_MOST_LISTED:] = ["..."]
    return f"The agents and their clients are: {', '.join(listed)}."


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
