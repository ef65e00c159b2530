"""Computes the steps of a run of a task, for the same trainer and loop that train on images."""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from ccl_jax import jaxprs, tasks, trees
from ccl_jax._library.batching import Batch
from ccl_jax._library.evaluation import evaluation_params
from ccl_jax.data.feeds import Feed, Shuffler
from ccl_jax.devices import hosts
from ccl_jax.runs import _components, _loaded_task, _periods, loading, summary
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.config import AUTO
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting import clients
from ccl_jax.runs.reporting.console import Reporter
from ccl_jax.runs.reporting.matrix_table import write_matrix_axes
from ccl_jax.runs.storage import task_file
from ccl_jax.runs.summary import Trained
from ccl_jax.training import TrainState, loop, programs
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.progress import Progress
from ccl_jax.training.step import StepMetrics

PyTree = Any


class TaskFitter(Fitter):
    """Computes all agents with the step of `make_train_step`. `Fitter` documents the methods."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        assert run.task is not None
        self.task = run.task
        # A budget of time changes these parts after the task was prepared.
        self._parts = dataclasses.replace(
            run.task.parts,
            algorithm=run.algorithm,
            network=run.network,
            objective=run.objective,
            schedule=run.schedule,
        )

    @functools.cached_property
    def _order(self) -> Shuffler | tasks.CyclingBatches:
        config, data = self.run.config, self.run.data
        arguments = (data.partition, data.padded_batch_size, config.seed)
        if config.steps_per_epoch is None:
            return Shuffler(*arguments)
        return tasks.CyclingBatches(*arguments, config.steps_per_epoch)

    @functools.cached_property
    def feed(self) -> Feed:
        config, data = self.run.config, self.run.data
        here = self.run.plan.agents_here(config.agents)
        feed = tasks.TaskFeed(
            self.task.dataset.train, self._order, slice(None) if here is None else here.tolist()
        )
        return _periods.with_epochs_of(data.period_steps, feed)

    @functools.cached_property
    def models_of(self) -> _components.ModelsOf:
        in_use = jax.jit(functools.partial(evaluation_params, self._parts.step))
        return lambda state: (in_use(state), state.model_state)

    @functools.cached_property
    def options(self) -> loop.Options:
        run, config = self.run, self.run.config

        def evaluate(state: TrainState) -> Any:
            return self.task.evaluator(self._fetch(state))

        return loop.Options(
            epochs=config.epochs,
            evaluate=evaluate,
            eval_every=_components.epochs_between_evaluations(run, self.feed),
            eval_first=config.eval_every == AUTO,
            plan=run.plan,
            skip_divergence=config.on_divergence == "skip",
            chunk_steps=config.chunk_steps or self._chunk_steps(),
            loss_weights=run.objective.weights,
            merge=_components.merge_of(run),
            untrained_loss=self.task.evaluator.untrained["loss"],
        )

    def _chunk_steps(self) -> int:
        model, variables, *_ = self.task.initial
        forward = jax.make_jaxpr(model.forward)(variables, trees.shapes_of_one(self.feed.item[0]))
        # A chunk holds the batches of all its steps, so these must be small on any device.
        batches = sum(
            math.prod(x.shape) * x.dtype.itemsize for x in jax.tree.leaves(self.feed.item)
        )
        is_on_cpu = self.run.plan.platform == "cpu"
        activations = self.run.config.agents * jaxprs.activation_bytes(forward) * is_on_cpu
        is_small = max(activations, _components.CHUNK_STEPS * batches) < _components.SMALL_STEP
        return _components.even_chunk_steps(self.feed.steps) if is_small else 1

    def first_state(self) -> TrainState:
        _, variables, inputs, _ = self.task.initial
        start = jax.jit(lambda variables, key: self._parts.start(variables, inputs, key))
        return start(variables, jax.random.key(self.run.config.seed))

    def make_data_step(self, rollbacks: int) -> programs.Step:
        schedule = _components.schedule_after(self.run, rollbacks)
        step = self.run.plan.wrap(dataclasses.replace(self._parts, schedule=schedule).step)
        is_classifier = self.task.definition.loss_fn is None

        def data_step(state: TrainState, _: Any, batch: Batch) -> tuple[TrainState, StepMetrics]:
            state, metrics = step(state, batch)
            return state, metrics._replace(correct=metrics.correct if is_classifier else None)

        return data_step

    def fit(
        self,
        state: TrainState,
        progress: Progress,
        saved: Checkpoints,
        report: Reporter,
        stop: Callable[[], int],
    ) -> tuple[TrainState, loop.Timing]:
        try:
            return super().fit(state, progress, saved, report, stop)
        except Diverged as error:
            # The advice to lower the learning rate is wrong if an example is the cause.
            last = report.rows[-1]
            if (bad_example := self._bad_example_until(last["step"])) is None:
                raise
            last["diverged"] = f"Training stopped at step {last['step']}. {bad_example}"
            self.run.directory.replace_metrics(report.rows)
            raise Diverged(last["diverged"]) from error

    def _bad_example_until(self, last_step: int) -> str | None:
        """Checks the examples of the last two steps. A bad gradient may show only in the next one."""
        drawn = []
        for step in range(max(0, last_step - 2), last_step):
            passes, position = divmod(step, self._order.steps)
            rows, mask = self._order.rows_and_mask(passes + 1)
            drawn.append(rows[position][mask[position]])
        task, batch_size = self.task, self.run.data.padded_batch_size
        return tasks.bad_examples.after_divergence(
            self._parts,
            task.initial.variables,
            task.dataset,
            batch_size,
            np.unique(np.concatenate(drawn)),
        )

    def write_data(self) -> None:
        run, task = self.run, self.task
        task_file.write(run.directory, task.definition.metrics, task.chance, task.initial.inputs)
        summary.write_partition(run)
        write_matrix_axes(run)

    def fetch_models(self, state: TrainState) -> dict[str, PyTree]:
        return _loaded_task.join_variables(self.task.definition, *self._fetch(state))

    def describe_models(self, trained: Trained) -> dict[str, Any]:
        dataset, definition, evaluator = (
            self.task.dataset,
            self.task.definition,
            self.task.evaluator,
        )
        entries: dict[str, Any] = {
            "task": dataset.name,
            "metrics": [metric.to_json() for metric in definition.metrics],
        }
        if len(evaluator.local_agents) < self.run.config.agents:
            entries["local_agents"] = list(evaluator.local_agents)
        if dataset.test.clients is not None:
            scores = evaluator.by_client(
                _loaded_task.split_variables(definition, trained.variables)
            )
            agent_of = self.run.data.report["agent_by_client"]
            entries["clients"] = clients.describe(dataset, definition.metrics, agent_of, scores)
            for note in clients.notes(entries["clients"], definition.metrics):
                hosts.note(f"note: {note}")
        return entries

    def loader(self, trained: Trained) -> loading.Loader:
        run, definition, model = self.run, self.task.definition, self.task.initial.model
        path, config, row = run.directory.path, run.config, trained.rows[-1]
        return functools.partial(
            _loaded_task.LoadedTask.of,
            path,
            config,
            row["step"],
            row,
            definition,
            model,
            trained.variables,
        )

    def _fetch(self, state: TrainState) -> tuple[PyTree, PyTree]:
        return self.run.plan.fetch(self.models_of(state))
