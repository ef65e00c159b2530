"""Settings with which runs are known to diverge or lose accuracy: see docs/method.md.

The problems that a training loop can also have are in `ccl_jax.training.known_problems`.
"""

from collections.abc import Iterator

from ccl_jax.data.class_weights import BALANCED
from ccl_jax.models import finetuning
from ccl_jax.runs.preparation import Run
from ccl_jax.training import TrainState, evaluated_weights, known_problems


def of(run: Run) -> Iterator[str]:
    """Yields the warnings that every kind of run can have before it starts, one line each."""
    config, choices = run.config, run.procedure.choices
    yield from known_problems.of_graph(choices, run.algorithm, run.network.topology)
    if config.train == finetuning.HEAD and (config.lambda_m or config.lambda_d):
        yield f"With --train=head, {known_problems.FROZEN_FEATURES} Use --train=last:1."
    yield from known_problems.of_settings(choices)
    yield from _of_agents(run)
    yield from _of_losses(run)
    yield from _of_devices(run)


def _of_losses(run: Run) -> Iterator[str]:
    """Yields the warnings for the losses of a run."""
    yield from known_problems.of_objective(run.objective)
    if run.config.logit_adjustment and run.config.class_weights == BALANCED:
        yield (
            "--logit_adjustment already balances the classes, so --class_weights=balanced favours rare "
            "classes a second time. Remove one of them."
        )


def of_state(run: Run, state: TrainState) -> Iterator[str]:
    """Yields the warnings that depend on the state of the optimizer."""
    yield from _of_server_model(run, state)
    capabilities = run.procedure.choices.capabilities
    is_local = not capabilities.averages_every_step and capabilities.how != "none"
    if is_local and evaluated_weights.is_schedule_free(evaluated_weights.named(state.algorithm)):
        yield (
            "The agents do not share the state of a schedule-free optimizer. If their data differ, each "
            "agent's averaged weights can become much worse than the consensus model. Use only the "
            "consensus model, or pass --algorithm=tree-all-reduce."
        )


def _of_server_model(run: Run, state: TrainState) -> Iterator[str]:
    """Yields the warnings for an algorithm that evaluates the model of its last complete round."""
    if not hasattr(state.algorithm, "server"):
        return
    local_steps = run.config.local_steps
    if unused := run.steps % local_steps:
        yield (
            f"The last {unused:,} of {run.steps:,} steps do not complete a round of {local_steps:,}, so "
            "they do not affect the result. Choose --local_steps as a divisor of the number of steps."
        )
    if local_steps > 1 and "mixed_features" in run.objective.needs:
        yield (
            f"With these options of {run.config.algorithm}, a feature loss that compares with the mixed "
            "model, such as MOON, has no effect. Remove the loss, or the hyperparameters weighting, "
            "clients_per_round, client_fraction and proximal."
        )


def _of_devices(run: Run) -> Iterator[str]:
    """Yields the warnings that depend on the platform."""
    yield from known_problems.slow_dtype(run.config.dtype, run.plan.platform)
    agents = run.config.agents // run.plan.blocks
    if run.config.agents_at_once is None and (run.agents_at_once or agents) < agents:
        yield (
            f"To fit its memory, each device computes its {agents} agents in groups of "
            f"{run.agents_at_once}. To change this, pass --agents_at_once."
        )


def _of_agents(run: Run) -> Iterator[str]:
    """Yields the warnings that follow from the number of agents, and from their data."""
    if (count := len(run.tested_agents)) < (agents := run.config.agents):
        yield (
            f"The local_* values cover a random sample of {count:,} of the {agents:,} agents' models, "
            "because testing all of them on all test examples would take longer than an epoch. To test "
            "all, pass --eval_all_agents."
        )
    sizes = run.partition.sizes
    is_unequal = sizes.max() >= known_problems.LARGE_SHARE * sizes.min() and run.privacy is None
    if run.procedure.choices.algorithm == "all-reduce" and is_unequal:
        yield (
            f"all-reduce weights all agents equally, although they hold {sizes.min():,} to "
            f"{sizes.max():,} samples. To weight all samples equally, use --algorithm=tree-all-reduce."
        )
