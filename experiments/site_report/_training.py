"""Trains many small runs on subsets of the same images.

A report needs dozens of runs. They use the trainer's own step, but share the backbone's features and
the compiled step, and write no checkpoints or metrics.
"""

import dataclasses
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms, privacy
from ccl_jax._core.randomness import seed_of
from ccl_jax.data.dataset import Dataset, DatasetInfo
from ccl_jax.data.partition import Partition
from ccl_jax.models import finetuning
from ccl_jax.runs import personal, preparation
from ccl_jax.runs.adapters.images import ImageProblem, describe
from ccl_jax.runs.adapters.images.predictor import make_apply
from ccl_jax.runs.config import Config
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run, run_data
from ccl_jax.sites.images import description, site_runs
from ccl_jax.training import TrainState, evaluated_weights
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.secure_sums import FEWEST_SITES
from experiments.site_report import noise
from experiments.site_report._images import Images

Variables = dict[str, Any]
"""Flax variables of the agents' models, with leaves `[agents, ...]`."""

# A site that trains alone sends no messages, so these settings go back to their defaults.
_NETWORK_SETTINGS = (
    *("topology", "weights", "compression", "drop", "drop_burst", "drop_one_way", "offline"),
    *("straggle", "local_steps", "gossip_steps", "message_noise"),
    *("lambda_m", "lambda_d", "cross_neighbors", "feature_loss", "logit_adjustment"),
)


class _Program(NamedTuple):
    """What runs with the same number of agents and batch size share."""

    step: Callable[..., TrainState]
    first_state: TrainState


class SubsetTrainer:
    """Trains and evaluates models on subsets of the images of a run.

    Args:
      run: The simulation of all sites, whose settings all runs use.
      images: Its images.
      given: The names of the settings that the user passed. If `epochs` or `batch_size` is not among
        them, each run gets the value that `experiments.site` would choose for its images.
    """

    def __init__(self, run: Run, images: Images, given: Collection[str]) -> None:
        self._run, self._images, self._given = run, images, given
        assert isinstance(run.problem, ImageProblem) and isinstance(run.dataset, Dataset)
        # A dataset needs a test image, but the runs here are evaluated by `predict`. Without its
        # origin, it is not reported as a duplicate of itself among the training images.
        pooled = run.dataset.pooled().select_test(np.arange(1))
        self._dataset = dataclasses.replace(pooled, test_origins=None)
        self._problem = run.problem.with_images(self._dataset)
        self._seen = self._problem.seen
        assert isinstance(self._seen.dataset, Dataset)
        self._features: Dataset = self._seen.dataset
        self._apply = make_apply(self._seen.model, DatasetInfo.of(self._features))
        self._programs: dict[Hashable, _Program] = {}

    def share_features(self, run: Run) -> Run:
        """Returns the simulation of all sites with the features that were computed here."""
        is_test = self._images.folds == 0
        dataset = dataclasses.replace(
            self._features.select(np.flatnonzero(~is_test)),
            test_images=self._inputs(np.flatnonzero(is_test)),
            test_labels=self._images.labels[is_test],
        )
        problem = self._problem.with_images(run.dataset, self._seen._replace(dataset=dataset))
        return dataclasses.replace(run, problem=problem)

    @property
    def is_private(self) -> bool:
        """Whether the run has a privacy budget."""
        return self._run.privacy is not None

    @property
    def config(self) -> Config:
        """The settings of the simulation of all sites."""
        return self._run.config

    @property
    def frozen_features(self) -> np.ndarray | None:
        """`[n, F]` the inputs of a linear classifier; None if more than the classifier is trained."""
        if self._run.config.train != finetuning.HEAD or self._features is self._problem.dataset:
            return None
        inputs = self._inputs(np.arange(len(self._images.labels)))
        return inputs.reshape(len(inputs), -1)

    def describe(self, shards: Sequence[np.ndarray], seed: int, *, plain: bool) -> dict[str, Any]:
        """Returns the number of steps of `train`, its guarantee, and the settings that differ."""
        run = self._prepare(*self._settings_and_data(shards, seed, plain))
        usual = vars(self._run.config)
        settings = {name: value for name, value in vars(run.config).items() if value != usual[name]}
        return {
            "step": run.steps,
            "images": sum(map(len, shards)),
            "settings": settings,
            "privacy": run.data.guarantee and run.data.guarantee._asdict(),
        }

    def train(
        self, shards: Sequence[np.ndarray], seed: int, *, plain: bool = False, **changes: Any
    ) -> Variables:
        """Trains one agent on each shard of image indices, as `experiments.site` would.

        With `plain`, the privacy settings of the run are ignored. `changes` replace other settings.

        Raises:
          Diverged: A parameter is not finite at the end.
        """
        run = self._prepare(*self._settings_and_data(shards, seed, plain, **changes))
        config, program = run.config, self._program(run)
        # A linear classifier starts at zero. Other fine-tuning starts from a fit to the training data.
        fitted_start = (
            isinstance(run.model, finetuning.FineTuned) and config.train != finetuning.HEAD
        )
        state = (
            Fitter(run).first_state() if fitted_start or config.dp_centring else program.first_state
        )
        feed = Fitter(run).feed
        items = (item for epoch in range(1, config.epochs + 1) for item in feed.epoch(epoch))
        for item, lr in zip(items, _learning_rates(run), strict=True):
            state = program.step(state, feed.constants, item, lr, run.objective.class_weights)
        params = evaluated_weights.of(run.algorithm, state.params, state.algorithm)
        variables = jax.device_get({"params": params, **state.model_state})
        if not all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(variables)):
            raise Diverged(f"Training diverged with --lr={config.lr:g}. Pass a lower --lr.")
        return variables

    def personalize(
        self, together: Variables, shards: Sequence[np.ndarray], seed: int
    ) -> Variables:
        """Adapts each site's model to its shard, as --personalize does."""
        run, params = dataclasses.replace(self._run, problem=self._problem), []
        for site, shard in enumerate(shards):
            own = jax.tree.map(lambda leaf, site=site: leaf[site], together)
            variables = self._problem.predictor.split(own)
            examples = self._problem.learner.train.select(shard)
            adapted = personal.adapt(run, variables, examples, shard, seed_of(seed, site))
            params.append(adapted.params)
        return together | {"params": jax.tree.map(lambda *leaves: np.stack(leaves), *params)}

    def predict(self, variables: Variables, indices: np.ndarray) -> np.ndarray:
        """Returns `[agents, len(indices)]`, the class that each model predicts for each image."""
        # Few distinct lengths mean few compilations.
        padded = np.resize(indices, _next_power_of_two(len(indices)))
        inputs = jnp.asarray(self._inputs(padded))
        predictions = []
        for agent in range(len(jax.tree.leaves(variables)[0])):
            own = jax.tree.map(lambda leaf, agent=agent: leaf[agent], variables)
            _, logits = self._apply(own, inputs)
            predictions.append(np.asarray(logits).argmax(axis=-1)[: len(indices)])
        return np.stack(predictions)

    def _inputs(self, indices: np.ndarray) -> np.ndarray:
        """The model's inputs for some images; of several augmented views, the original one."""
        stored = self._features.train_images[indices]
        return stored.reshape(len(indices), -1, *self._features.image_shape)[:, 0]

    def _settings_and_data(
        self, shards: Sequence[np.ndarray], seed: int, plain: bool, **changes: Any
    ) -> tuple[Config, run_data.Data]:
        config = self._run.config.replace(agents=len(shards), seed=seed)
        if plain:
            config = site_runs.without_privacy(config, self._given)
        config = config.replace(**changes)
        if len(shards) < privacy.fewest_to_share(config.dp_colluders):
            config = config.replace(**noise.kinds()["full noise"])
        colluders = privacy.colluders_of(config.dp_noise, config.dp_colluders)
        if len(shards) < FEWEST_SITES:
            config = config.replace(secure_sums=False)
        if len(shards) == 1:
            config = config.replace(**{name: getattr(Config, name) for name in _NETWORK_SETTINGS})
        shuffled = [
            shard[description.shuffled(len(shard), seed, number)]
            for number, shard in enumerate(shards)
        ]
        partition = Partition("sites", tuple(shuffled))
        longest = max(map(len, shards))
        requested = min(config.batch_size, longest) if "batch_size" in self._given else 0
        # Class weights and numbers of patients are computed from these shards, not from all sites.
        sites = description.Sites(
            tuple(description.Site("", (), len(shard), 0, colluders) for shard in shards),
            here=tuple(range(len(shards))),
        )
        config = config.replace(batch_size=requested)
        batch_size, _ = description.choose_batch_size(config, partition, sites)
        config = config.replace(batch_size=batch_size)
        nowhere = np.zeros(len(self._images.labels), int)
        report = describe(partition, self._dataset, nowhere, nowhere)
        data = dataclasses.replace(
            self._run.data,
            dataset=self._dataset,
            size=len(self._images.labels),
            partition=partition,
            report=report,
            batch_size=batch_size,
            groups=self._images.groups,
            sites=sites,
            patients=None,
        )
        if "epochs" not in self._given:
            config = config.replace(epochs=site_runs.default_epochs(config, data))
        return config, data

    def _prepare(self, config: Config, data: run_data.Data) -> Run:
        """Builds a run that shares the model and the features with all others."""
        try:
            preparation.make_topology(config)
        except ValueError:  # Some graphs exist only for certain numbers of agents.
            config = config.replace(topology="ring")
        return preparation.rebuild(self._run, config, self._problem, data)

    def _program(self, run: Run) -> _Program:
        config = run.config
        key: tuple[Hashable, ...] = (config.agents, config.batch_size, config.seed, run.privacy)
        if _has_schedules(config):
            key += (run.steps, config.epochs)
        if key not in self._programs:
            self._programs[key] = _Program(_make_step(run), Fitter(run).first_state())
        return self._programs[key]


def _has_schedules(config: Config) -> bool:
    """Whether anything other than the learning rate depends on the length of the run."""
    method = algorithms.get(config.algorithm)
    scheduled_gossip = isinstance(config.gossip_rate, str)
    warmup = config.lambda_warmup_epochs > 0
    return "schedule_steps" in method.hyperparameters or scheduled_gossip or warmup


def _learning_rates(run: Run) -> np.ndarray:
    """The learning rate of every step of a run."""
    # Few distinct lengths mean few compilations.
    rates = jax.vmap(run.schedule)(np.arange(_next_power_of_two(run.steps)))
    return np.asarray(rates, np.float32)[: run.steps]


def _next_power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()


def _make_step(run: Run) -> Callable[..., TrainState]:
    """The trainer's step, with the learning rate and the class weights as arguments."""
    feed = Fitter(run).feed

    @jax.jit
    def step(
        state: TrainState, constants: Any, item: Any, lr: jax.Array, weights: tuple[float, ...]
    ) -> TrainState:
        objective = dataclasses.replace(run.objective, class_weights=weights)
        changed = run.with_procedure(objective=objective, schedule=lambda _: lr)
        data_step = Fitter(changed, feed).make_data_step()
        return data_step(state, constants, item)[0]

    return step
