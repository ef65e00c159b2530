"""Gives the slow agents of a simulated run smaller batches, for --site_batch_size=auto."""

import dataclasses

import numpy as np

from ccl_jax import trees
from ccl_jax.data import floor, site_batches
from ccl_jax.runs.preparation import _parts, _speeds, feeding
from ccl_jax.runs.preparation._run import Run
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.training import gradient_noise


def apply(run: Run) -> Run:
    """Returns the run with each agent's batch size and modelled time, and with a note on them."""
    config, whole = run.config, run.data.padded_batch_size
    if config.site_batch_size is None:
        return run
    if run.privacy is not None:
        return _with_note(run, "keeps whole batches, because privacy depends on their sampling")
    sizes, share = _choose(run), _speeds.optimizer_share(config)
    assumption = f"It assumes --optimizer_share={share:g}"
    if config.optimizer_share is None:
        assumption += ", as measured with ResNet-8. Pass the share of your model"
    if min(sizes) == whole:
        reason = "the times and the minimum of masked sums" if config.secure_sums else "the times"
        return _with_note(run, f"keeps whole batches, given {reason}. {assumption}")
    data = dataclasses.replace(run.data, agent_batch_sizes=tuple(sizes))
    if not _keeps_objective(run, data):
        return _with_note(
            run, "keeps whole batches, because smaller ones would change the objective"
        )
    network, _, _ = _parts.make_parts(
        config, run.objects, steps=data.steps_per_epoch, blocks=run.plan.blocks, data=data
    )
    run = dataclasses.replace(run, data=data, network=network)
    return _with_note(run, f"gives the agents batches of {min(sizes)} to {whole}. {assumption}")


def _choose(run: Run) -> list[int]:
    data, whole = run.data, run.data.padded_batch_size
    due = np.minimum(data.partition.sizes, whole).tolist()
    if data.fixed_steps is None:
        due = floor.fewest_per_step(data.partition.sizes[:, None].tolist(), whole)

    def suffices(sizes: list[int]) -> bool:
        return not run.config.secure_sums or floor.holds(np.minimum(due, sizes).tolist())

    seconds = _speeds.gradient_and_fixed_seconds(run.config)
    return site_batches.balanced_sizes(whole, *seconds, suffices)


def _keeps_objective(run: Run, data: Data) -> bool:
    if not gradient_noise.keeps_weights(run.algorithm, run.network, run.objective.clip_norm):
        return False
    if run.task is None:
        return True
    item = feeding.make_feed(data, run.config).item
    shapes = trees.shapes_of_one((item.inputs, item.labels, item.origin[0]))
    return run.task.parts.subset_form(run.task.initial.variables, *shapes).is_exact


def _with_note(run: Run, text: str) -> Run:
    notes = (*run.data.notes, f"--site_batch_size=auto {text}.")
    return dataclasses.replace(run, data=dataclasses.replace(run.data, notes=notes))
