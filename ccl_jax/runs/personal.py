"""The phase of a run with `personalize` that follows its joint training.

The joint training does not depend on this phase, so a finished run can get personal models later, and
each real site decides for itself. The agents see their examples without augmentation.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax._core.randomness import seed_of
from ccl_jax.data.examples import Reader
from ccl_jax.devices import hosts
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting.counting import counting
from ccl_jax.runs.reporting.personal import ENTRY
from ccl_jax.runs.results import pseudo_values
from ccl_jax.runs.storage import personal_file
from ccl_jax.training import device_rows, jackknife, metrics
from ccl_jax.training.library import personalization
from ccl_jax.training.library.personalization import NOT_PRIVATE, PersonalModel
from ccl_jax.training.scorer import Variables

Summary = dict[str, Any]

# Below this fraction of the test loss, the training loss says little about the errors on new examples.
_MEMORIZED = 0.05


class Personal(NamedTuple):
    """The personal models of the agents in this process.

    Attributes:
      params: Their parameters, with NumPy leaves `[agents, ...]`.
      choices: The entry `ENTRY` of the summary.
    """

    params: Any
    choices: dict[str, Any]


def is_pending(config: Config, summary: Mapping[str, Any]) -> bool:
    """Whether a finished run lacks the personal models that its settings ask for."""
    is_saved = config.workdir is None or Path(config.workdir, personal_file.NAME).exists()
    return config.personalize and not (ENTRY in summary and is_saved)


def add(
    run: Run, own: Variables, summary: Summary, stop: Callable[[], int]
) -> tuple[Summary, Personal]:
    """Personalizes the final models of a run, and writes them and the extended summary."""
    own, step = jax.device_get(own), summary["steps"]
    personal = compute(run, run.data.local_agents, own, lambda: _check_stop(stop, step))
    note_if_memorized(summary)
    scores, results = run.evaluation.of_personal(own, (personal.params, own[1]))
    summary = summary | scores | {ENTRY: personal.choices}
    if results is not None and "clients" in summary:
        summary["clients"] = _with_personal(
            run, summary["clients"], run.evaluation.by_client(results)
        )
        parts = pseudo_values(run, results, prefix="personal")
        summary[jackknife.KEY] = summary.get(jackknife.KEY, {}) | parts
    if run.is_saved:
        personal_file.write(run.directory, step, own[0], personal.params)
    run.directory.write_json("summary.json", summary)
    return summary, personal


def compute(
    run: Run, agents: Sequence[int], own: Variables, before_agent: Callable[[], None] = lambda: None
) -> Personal:
    """Personalizes the models `own` of these agents, one after another."""
    config, models = run.config, []
    shows_progress = config.progress and not config.quiet and hosts.is_first()
    if shows_progress:
        hosts.note("Computing personal models, without communication.")
    with counting(len(agents), "agent", shows_progress) as advance:
        for position, agent in enumerate(agents):
            before_agent()
            variables = jax.tree.map(lambda x, position=position: x[position], own)
            examples, shard = run.problem.examples_of(run, agent), run.partition.indices[agent]
            model = adapt(run, variables, examples, shard, seed_of(config.seed, agent))
            models.append(model._replace(params=jax.device_get(model.params)))
            advance(1)
    choices: dict[str, Any] = {
        "agents": list(agents),
        "shift": [model.shift for model in models],
        "fine_tuning": [model.fine_tuning for model in models],
    }
    if run.privacy is not None:
        choices |= {"private": False, "statement": NOT_PRIVATE}
        hosts.note(f"warning: {NOT_PRIVATE}")
    params = jax.tree.map(lambda *leaves: np.stack(leaves), *(model.params for model in models))
    return Personal(params, choices)


def adapt(
    run: Run, variables: Variables, examples: Reader, positions: np.ndarray, seed: int
) -> PersonalModel:
    """Adapts one model to some examples, which have these positions among the training examples."""
    learner, testing, metric = run.problem.learner, run.problem.testing, run.config.metrics()[0]
    if run.objective.class_weights and "balanced_accuracy" in testing.metrics:
        metric = metrics.BUILT_IN["balanced_accuracy"]
    groups = None if learner.train.groups is None else learner.train.groups[positions]
    whole = device_rows.with_frozen(variables, learner.frozen)
    task, size = run.tested(has_plain_loss=False), testing.personal_batch_size or testing.batch_size
    return personalization.adapt(task, whole, examples, size, groups, seed, metric)


def _with_personal(
    run: Run, results: Summary, by_client: Mapping[int, Mapping[str, float]]
) -> Summary:
    """Adds `personal_NAME` to the results of each client that its own agent has evaluated."""
    extended = dict(results)
    for client, scores in by_client.items():
        name = run.problem.client_names[client]
        if results.get(name, {}).get("agent") is not None:
            extended[name] = results[name] | {f"personal_{x}": value for x, value in scores.items()}
    return extended


def note_if_memorized(results: Mapping[str, Any]) -> None:
    """Prints a note if the training loss in the results of the joint training is almost 0."""
    training_loss = results.get("cross_entropy", results.get("train_loss"))
    # A test loss can also be high because it covers other agents' data, so the lowest one counts.
    keys = ("own_loss", "own_loss_pooled", "local_loss_mean", "consensus_loss")
    test_losses = [results[key] for key in keys if results.get(key) is not None]
    if training_loss is None or not test_losses:
        return
    if 0 <= training_loss < _MEMORIZED * min(test_losses):
        hosts.note(
            f"note: The model has memorized its training examples: its loss is {training_loss:.2g} on "
            f"them, and {min(test_losses):.2g} on held-out examples. Agents choose their personal "
            "models on the training examples, so they may miss a gain. Train for fewer epochs, or with "
            "more regularization."
        )


def _check_stop(stop: Callable[[], int], step: int) -> None:
    (signal,) = hosts.largest(stop())
    if signal:
        raise Stopped(signal, step)
