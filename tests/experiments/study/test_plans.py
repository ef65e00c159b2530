"""The plans of all studies expand to runs that can be made."""

import functools
import tomllib

import pytest

from ccl_jax import algorithms, graphs, models
from ccl_jax.models import pretrained
from experiments.study import catalogue
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")


def cells(name):
    table = tomllib.loads((catalogue.FOLDER / f"{name}.toml").read_text())
    return [(name, data) for data in table["data"]]


ALL = [pair for name in catalogue.names() for pair in cells(name)]


@functools.cache
def graph(topology, agents, weights, stochastic):
    return graphs.make(topology, agents, weights=weights, stochastic=stochastic)


@functools.cache
def check_method(name, hyperparameters, *of_graph):
    method = algorithms.get(name)
    algorithms.create(name, **dict(hyperparameters))
    method.check(graph(*of_graph, method.stochastic), **dict(hyperparameters))


@pytest.mark.slow_except("first_three-digits")
@pytest.mark.parametrize("name, where", ALL)
def test_every_study_file_expands_to_runs_that_can_be_made(name, where):
    plan = catalogue.load(name, where)
    jobs = [*plan.tuning_jobs(), *plan.jobs()]
    assert len(jobs) >= plan.total >= len(plan.seeds) * len(plan.methods)
    if where == "digits":
        assert plan.seeds == (0, 1, 2, 3, 4)
    assert plan.title != plan.name and plan.claim and plan.question
    for config in (job.config for job in jobs):
        hyperparameters = tuple(config.hyperparameters().items())
        check_method(
            config.algorithm, hyperparameters, config.topology, config.agents, config.weights
        )
    if config.task is None and not pretrained.source_of(config.model):
        models.make(config.model, 10, norm=config.norm)
