"""Reduces the work of the slow agents in a simulated run, for --site_batch_size=auto."""

import dataclasses

import numpy as np

from ccl_jax import algorithms, trees
from ccl_jax.data import site_batches
from ccl_jax.network.setup import Forwarding
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import feeding
from ccl_jax.runs.preparation._run import Run
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.training import delegation, gradient_noise

# An update of ResNet-8 takes as long as the gradients of so many images, according to
# experiments/results/equal_time/step_times.json.
_UPDATE_IN_EXAMPLES = {"soap": 44, "muon": 10}
_OTHER_UPDATES = 3


def apply(run: Run) -> Run:
    """Returns the run with each agent's batch size and modelled time, and with a note on them."""
    config, whole, rates = run.config, run.data.padded_batch_size, run.network.rates
    if config.site_batch_size is None:
        return run
    if run.privacy is not None:
        return _with_note(run, "keeps whole batches, because privacy depends on their sampling")
    assert rates is not None
    share = _optimizer_share(config)
    gradient = (1 - share) * rates.seconds_per_step
    fixed, forwarding = _delegate(run, share * rates.seconds_per_step)
    sizes = site_batches.balanced_sizes(whole, gradient, fixed)
    data = dataclasses.replace(run.data, agent_batch_sizes=tuple(sizes))
    if min(sizes) == whole:
        data, note = run.data, "keeps whole batches, given the times"
    elif not _keeps_objective(run, data):
        data, note = (
            run.data,
            "keeps whole batches, because smaller ones would change the objective",
        )
    else:
        gradient = gradient * sizes / whole
        note = f"gives the agents batches of {min(sizes)} to {whole}"
    if forwarding is not None:
        note += (
            f". Neighbours compute the optimizer's update for {forwarding.messages.sum()} of them"
        )
    note += f". It assumes --optimizer_share={share:g}"
    if config.optimizer_share is None:
        note += ", as measured with ResNet-8. Pass the share of your model"
    network = run.network.balanced((gradient + fixed).round(9), forwarding)
    return _with_note(dataclasses.replace(run.with_procedure(network=network), data=data), note)


def _optimizer_share(config: Config) -> float:
    """Returns the share of `seconds_per_step` that does not depend on the batch."""
    if config.optimizer_share is not None:
        return config.optimizer_share
    optimizer = config.hyperparameters().get("optimizer", config.algorithm)
    examples = _UPDATE_IN_EXAMPLES.get(optimizer, _OTHER_UPDATES)
    return round(examples / (examples + config.batch_size), 2)


def _delegate(run: Run, update_seconds: np.ndarray) -> tuple[np.ndarray, Forwarding | None]:
    """Returns each agent's time from the total to the new model, and the messages that it includes."""
    network, rates = run.network, run.network.rates
    if rates is None or not delegation.is_possible(algorithms.get(run.config.algorithm), network):
        return update_seconds, None
    params, _ = run.problem.predictor.trained(run.problem.predictor.shapes)
    size = delegation.bytes_per_step(params, lead=0)
    links = [
        (a, b, rates.latency_seconds(a, b) + rates.transfer_seconds(a, b, size))
        for a, b in network.topology.sparse.outgoing.pairs.tolist()
        if a != b
    ]
    plan = delegation.plan(dict(enumerate(update_seconds.tolist())), links)
    if not plan.sources:
        return update_seconds, None
    messages = np.bincount(list(plan.sources.values()), minlength=len(update_seconds))
    forwarding = Forwarding(size, messages, rounds=max(plan.depths.values()))
    return np.array(list(plan.seconds.values())), forwarding


def _keeps_objective(run: Run, data: Data) -> bool:
    if not gradient_noise.keeps_weights(run.algorithm, run.network, run.objective.clip_norm):
        return False
    if run.problem.loss_fn is None:
        return True
    item = feeding.make_feed(dataclasses.replace(run, data=data)).item
    shapes = trees.shapes_of_one((item.inputs, item.labels, item.origin[0]))
    return run.parts.subset_form(run.problem.learner.shapes, *shapes).is_exact


def _with_note(run: Run, text: str) -> Run:
    notes = (*run.data.notes, f"--site_batch_size=auto {text}.")
    return dataclasses.replace(run, data=dataclasses.replace(run.data, notes=notes))
