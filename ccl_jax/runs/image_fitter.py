"""The data, the step and the evaluation of a run on images."""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import jax

from ccl_jax import algorithms, models, training
from ccl_jax._core.batch import Batch
from ccl_jax.data.dataset import DatasetInfo, StreamedDataset
from ccl_jax.data.feeds import Feed
from ccl_jax.models import finetuning
from ccl_jax.network import Speeds
from ccl_jax.runs import _first_state, loading, summary
from ccl_jax.runs.fine_tuning import backbones
from ccl_jax.runs.fitting import SMALL_STEP, Fitter
from ccl_jax.runs.preparation import feeding, stored_data
from ccl_jax.runs.reporting.matrix_table import write_matrix_axes
from ccl_jax.training import TrainState, evaluated_weights, evaluation, loop, programs
from ccl_jax.training.final_gossip import MOST_ROUNDS, make_gossip
from ccl_jax.training.progress import LAST_EPOCHS


class ImageFitter(Fitter):
    """Augments and evaluates images on the devices. `Fitter` documents the methods.

    `run.seen` is the model and its dataset. In fine-tuning, it omits the lowest frozen layers.
    """

    @functools.cached_property
    def feed(self) -> Feed:
        run, (model, dataset) = self.run, self.run.seen
        data = dataclasses.replace(run.data, dataset=dataset)
        return backbones.with_frozen(feeding.make_feed(data, run.config, self.agents_here), model)

    def first_state(self) -> TrainState:
        return _first_state.first_state(self.run)

    def make_step(self, rollbacks: int = 0) -> programs.Step:
        """Returns `step(state, batch, *frozen)`, which computes all agents on their devices."""
        run, model, schedule = self.run, self.run.seen.model, self.schedule(rollbacks)
        agents_at_once = run.agents_at_once

        def step(state: TrainState, batch: Batch, *frozen: Any) -> Any:
            return training.make_step(
                finetuning.join(model, *frozen) if frozen else model,
                run.algorithm,
                run.network,
                run.objective,
                schedule,
                gossip_batch_stats=run.config.gossip_batch_stats,
                agents_at_once=agents_at_once,
            )(state, batch)

        return run.plan.wrap(step)

    def make_data_step(self, rollbacks: int = 0) -> programs.Step:
        step, (model, dataset) = self.make_step(rollbacks), self.run.seen
        augmentation = self.run.augmentation
        if isinstance(dataset, backbones.Activations):
            augmentation = dataset.augment
        make_batch = programs.make_image_batch(self.feed, dataset, augmentation)

        def data_step(state: TrainState, constants: Any, item: Any) -> Any:
            batch = make_batch(state, constants, item)
            return step(state, batch, *backbones.frozen_in(constants, model))

        return data_step

    @functools.cached_property
    def models_of(self) -> Callable[[TrainState], tuple[Any, Any]]:
        """Returns the parameters and statistics that are in use in a state."""
        in_use = jax.jit(functools.partial(evaluated_weights.of, self.run.algorithm))
        return lambda state: (in_use(state.params, state.algorithm), state.model_state)

    @functools.cached_property
    def options(self) -> loop.Options:
        run, config, location = self.run, self.run.config, self.run.data.location
        evaluator = location.make_evaluator(
            config.replace(agents_at_once=run.agents_at_once), *run.seen, run.plan
        )

        def evaluate(state: TrainState) -> dict[str, float]:
            result = evaluator(*self.models_of(state))
            if run.data.sites is not None:  # Sites have already combined their scores.
                return result
            recorded = result.summary(run.class_counts)
            if run.network.rates is None:
                return recorded
            # Smaller batches even out the times of the network, so these are for whole batches.
            seconds = (
                Speeds(config.seconds_per_step or 0).for_agents(config.agents).seconds_per_step
            )
            return recorded | result.by_speed(run.class_counts, seconds > seconds.mean())

        options = self.common_options(evaluate, untrained_loss=math.log(run.objective.num_classes))
        # In a shorter run these evaluations would cost more than a tenth of it.
        if config.epochs >= 10 * LAST_EPOCHS:
            options = dataclasses.replace(options, eval_last=LAST_EPOCHS)
        capabilities = algorithms.get(config.algorithm).capabilities
        if not location.shares_models or (capabilities and capabilities.how != "gossip"):
            return options
        gossip = make_gossip(run.network.topology, run.plan, min(self.feed.steps, MOST_ROUNDS))

        def evaluate_gossiped(state: TrainState) -> dict[str, float]:
            return evaluator(*gossip(self.models_of(state), state.step), with_mean=False).summary()

        return dataclasses.replace(options, evaluate_gossiped=evaluate_gossiped)

    def has_small_steps(self) -> bool:
        run, (model, dataset) = self.run, self.run.seen
        if isinstance(dataset, StreamedDataset):
            return False
        if jax.default_backend() != "cpu":
            return True
        of_agent = models.forward_bytes(model, dataset.image_shape, run.data.padded_batch_size)
        return run.config.agents * of_agent < SMALL_STEP

    def write_data(self) -> None:
        dataset = self.run.dataset
        self.run.directory.write_json("dataset.json", DatasetInfo.of(dataset)._asdict())
        stored_data.write_manifest(self.run.directory, dataset)
        summary.write_partition(self.run, dataset.class_names)
        write_matrix_axes(self.run)

    def fetch_models(self, state: TrainState) -> dict[str, Any]:
        return self.run.data.location.fetch_models(self.run.plan, self.models_of(state))

    def loader(self, trained: summary.Trained) -> loading.Loader:
        run = self.run
        path, config, info = run.directory.path, run.config, DatasetInfo.of(run.dataset)
        model: Any = run.model
        row, variables, guarantee = trained.rows[-1], trained.variables, run.data.guarantee

        def load() -> loading.LoadedRun:
            with jax.enable_x64(False):
                agents = jax.device_put(variables)
                mean = evaluation.consensus(agents)
            return loading.LoadedRun(
                path, config, info, row["step"], row, model, agents, mean, privacy=guarantee
            )

        return load

    def after_summary(self, trained: summary.Trained) -> None:
        summary.report_on_images(self.run, trained)
