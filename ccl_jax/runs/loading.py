"""A trained run as a value: its model, its parameters, and a function that predicts.

run = ccl_jax.load_run("runs/mine")
probabilities = run.predict(images)              # of the mean of all agents' models
probabilities = run.predict(images, agent=3)     # of one agent's
"""

import dataclasses
import functools
import os
import shlex
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from tqdm import tqdm

from ccl_jax import _messages, algorithms, launcher, models
from ccl_jax.data import augment
from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.devices import environment
from ccl_jax.models import pretrained
from ccl_jax.models.finetuning import FineTuned
from ccl_jax.models.preprocessing import Preprocessing
from ccl_jax.names import look_up_own
from ccl_jax.network import Network, Round
from ccl_jax.privacy import Guarantee
from ccl_jax.runs import preparation
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.config import IN_MEMORY, Config
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.preparation import in_memory, python_objects, run_data
from ccl_jax.runs.preparation.model_kinds import kind_of
from ccl_jax.runs.reporting import console
from ccl_jax.runs.storage import unsaved
from ccl_jax.training import TrainState, evaluated_weights, evaluation
from ccl_jax.training.evaluation import consensus
from ccl_jax.training.progress import Row

PyTree = Any


@dataclasses.dataclass(frozen=True, eq=False)
class LoadedRun:
    """The trained models of a run, from `load_run` or from `TrainResult.run`.

    Attributes:
      directory: The run directory; `os.devnull` for a run that was not saved.
      config: The settings of the run.
      dataset: The class names, the image shape and the normalisation.
      step: The number of steps that were trained.
      row: The metrics of the epoch that ended at that step; None within an epoch.
      model: The model, with Linen's interface: `model.apply(run.consensus, normalised_images)` returns
        `(features [n, F], logits [n, classes])`.
      agents: The variables of all agents ("params" and any other collections), with leaves
        `[agents, ...]`.
      consensus: The variables of the consensus model, the mean of `agents` over the first axis. At
        a real site, `agents` has only the site's own agents, and the consensus model is the mean over
        all sites, which the site stores at the end of the run.
      site: The number of the real site whose directory this is; None for any other run.
      has_consensus: False if a real site has not stored the consensus model in this checkpoint.
        `consensus` is then the mean of the site's own agents.
      privacy: The privacy statement that a private run has recorded; otherwise None.

    Example:
      >>> config = ccl_jax.Config(agents=2, partition="iid", epochs=1, quiet=True)
      >>> run = ccl_jax.train(config, save=False).run
      >>> images = jnp.zeros((5, *run.dataset.image_shape), jnp.uint8)
      >>> run.predict(images).shape, run.logits(images, agent=1).shape
      ((5, 10), (5, 10))
    """

    directory: Path
    config: Config
    dataset: DatasetInfo
    step: int
    row: Row | None
    model: nn.Module
    agents: dict[str, PyTree]
    consensus: dict[str, PyTree]
    site: int | None = None
    has_consensus: bool = True
    privacy: Guarantee | None = None

    def model_name(self, agent: int | None = None) -> str:
        """Returns the name of the model that `variables(agent)` selects, such as "agent 3"."""
        if agent is None and self.has_consensus:
            return "consensus model"
        if self.site is None:
            return f"agent {agent}"
        if agent is None or self.config.agents == 1:
            return f"site {self.site}"
        return f"site {self.site} agent {agent}"

    @property
    def preprocessing(self) -> Preprocessing:
        """Every step from an image file to the input of the model."""
        pixels = self.model.pixels if isinstance(self.model, FineTuned) else None
        return Preprocessing.of(self.dataset, pixels)

    def variables(self, agent: int | None = None) -> dict[str, PyTree]:
        """One model's variables: an agent's, or of None the consensus model's."""
        if agent is None:
            return self.consensus
        last = self.config.agents - 1
        if not 0 <= agent <= last:
            raise ValueError(f"agent is {agent}; {self._name} has agents 0 to {last}")
        return jax.tree.map(lambda x: x[agent], self.agents)

    def features_and_logits(
        self, images: jax.typing.ArrayLike, agent: int | None = None
    ) -> tuple[jax.Array, jax.Array]:
        """What `predict` makes probabilities of: `[n, F]` and `[n, classes]` float32."""
        images = self._checked(jnp.asarray(images))
        variables = self.variables(agent)
        with jax.enable_x64(False), preparation.precision(self.config):  # As in training.
            return evaluation.features_and_logits(self.model, self.dataset, variables, images)

    def logits_of_all_agents(
        self, images: jax.typing.ArrayLike, progress: bool = True
    ) -> tuple[np.ndarray, np.ndarray]:
        """Logits of the consensus model and of every agent. A frozen backbone runs once per image.

        Args:
          images: As for `predict`.
          progress: Show a progress bar if stderr is a terminal.

        Returns:
          The consensus model's logits `[n, classes]` and the agents' `[agents, n, classes]`, float32.
        """
        images = self._checked(np.asarray(images))
        every_model = [self.consensus, *map(self.variables, range(self.config.agents))]
        logits = np.zeros((len(every_model), len(images), self.dataset.num_classes), np.float32)
        batch_size = min(evaluation.images_per_pass(), max(1, len(images)))
        bar = tqdm(total=len(images), unit="image", leave=False, disable=None if progress else True)
        with bar, jax.enable_x64(False), preparation.precision(self.config):
            backbone, top = self._backbone_and_top
            for start in range(0, len(images), batch_size):
                batch = images[start : start + batch_size]
                # All batches have one shape, so that the model is compiled once.
                padding = [(0, batch_size - len(batch)), (0, 0), (0, 0), (0, 0)]
                inputs, info = backbone(jnp.asarray(np.pad(batch, padding)))
                for index, variables in enumerate(every_model):
                    _, outputs = evaluation.features_and_logits(top, info, variables, inputs)
                    logits[index, start : start + batch_size] = np.asarray(outputs)[: len(batch)]
                bar.update(len(batch))
        return logits[0], logits[1:]

    @functools.cached_property
    def _backbone_and_top(self) -> tuple[Callable[[jax.Array], tuple[jax.Array, DatasetInfo]], Any]:
        """The model split into the frozen layers that all agents share and the layers above them.

        The first returns the inputs of the second, and their shape and normalisation.
        """
        model, info = self.model, self.dataset
        if not isinstance(model, FineTuned):
            return lambda images: (images, info), model
        model = model.with_frozen(jax.device_put(model.frozen))
        if not model.frozen_layers:
            return lambda images: (images, info), model
        module, pixels = model.module.clone(stop=model.frozen_layers), model.pixels

        @jax.jit
        def frozen_layers(variables: PyTree, images: jax.Array) -> jax.Array:
            images = augment.centre_crop(images, info.image_shape[:2])
            images = augment.normalize(images, info.mean, info.std, info.scale)
            return module.apply(variables, pixels.prepare(images))

        def backbone(images: jax.Array) -> tuple[jax.Array, DatasetInfo]:
            outputs = frozen_layers(model.frozen, images)
            shape = outputs.shape[1:]
            return outputs, info._replace(image_shape=shape, mean=(0.0,), std=(1.0,), scale=1.0)

        return backbone, model.above()

    @property
    def _name(self) -> str:
        """What messages call the run."""
        return "the run" if self.directory == unsaved.NOWHERE else str(self.directory)

    def _checked(self, images: Any) -> Any:
        """The images as `[n, H, W, C]`. A run on arrays accepts the layouts that `train` does."""
        if isinstance(self.model, in_memory.VectorModel):
            width = self.dataset.image_shape[-1]
            if images.shape[1:] not in ((width,), self.dataset.image_shape):
                raise ValueError(
                    f"The inputs have shape {list(images.shape)}, but {self._name} was trained on "
                    f"vectors. Pass an array of shape [n, {width}]."
                )
        if self.config.dataset == IN_MEMORY and images.shape[1:] != self.dataset.image_shape:
            images = in_memory.to_image_layout(images)
        *size, channels = self.dataset.image_shape
        shapes = [(*size, channels), (self.dataset.side, self.dataset.side, channels)]
        if images.ndim != 4 or images.shape[1:] not in shapes:
            wanted = " or ".join(f"[n, {h}, {w}, {c}]" for h, w, c in dict.fromkeys(shapes))
            raise ValueError(
                f"The images have shape {list(images.shape)}, but {self._name} was trained on "
                f"{wanted}. Resize them and convert their channels to match{self._predict_hint()}."
            )
        return images

    def _predict_hint(self) -> str:
        """Suggests the command that converts images, if it can load this run."""
        if (
            self.directory == unsaved.NOWHERE
            or "model" in python_objects.placeholders(self.config)
            or in_memory.has_float_inputs(self.config, self.dataset)
        ):
            return ""
        command = shlex.join([*launcher.words("predict"), f"--run={self.directory}"])
        return f", or use `{command} --images=PATH`, which converts images automatically"

    def logits(self, images: jax.typing.ArrayLike, agent: int | None = None) -> jax.Array:
        """As `predict`, before the softmax: `[n, classes]` float32."""
        return self.features_and_logits(images, agent)[1]

    def predict(self, images: jax.typing.ArrayLike, agent: int | None = None) -> jax.Array:
        """Probabilities of the classes, `[n, classes]` float32; compiled once for each number of images.

        Args:
          images: `[n, H, W, C]` pixels as the dataset has them, uint8 or float, 0 to
            `dataset.scale`; they are normalised here. H and W are those of `dataset.image_shape`, or
            both `dataset.side`, of which the middle is seen. A warning tells of pixels in another
            range, as a model would answer all the same. For a run on arrays, pass inputs of the
            same form as in training.
          agent: Whose model; None for the consensus model.

        Raises:
          ValueError: Images of another shape, or an agent that there is not.
        """
        images, scale = jnp.asarray(images), self.dataset.scale
        logits = self.logits(images, agent)  # First, as it checks the shape.
        are_pixels = not in_memory.has_float_inputs(self.config, self.dataset)
        if are_pixels and images.size and not isinstance(images, jax.core.Tracer):
            low, high = float(images.min()), float(images.max())
            if low < 0 or high > scale or 0 < high <= 1 < scale:
                warnings.warn(
                    f"The pixels range from {low:g} to {high:g}, but {self._name} expects 0 to "
                    f"{scale:g}. Rescale them, or the predictions will be unreliable.",
                    stacklevel=2,
                )
        return jax.nn.softmax(logits)

    def __repr__(self) -> str:
        """Without the parameters, which would fill the screen."""
        trained = f"{self.config.label} on {self.dataset.name}"
        return f"LoadedRun({str(self.directory)!r}: {trained}, step {self.step})"


@_messages.python_names()
def load_run(
    directory: str | os.PathLike, checkpoint: str | int = "last", *, model: Any = None
) -> LoadedRun:
    """Loads the trained models of a saved run. The training data are not needed.

    Args:
      directory: The run directory. The run does not need to be finished.
      checkpoint: "last", "best" (by consensus accuracy) or a step number.
      model: The Linen or NNX module, if `train` was given one. Only its structure is used.

    Returns:
      A `LoadedRun` with the variables of all agents (leaves `[agents, ...]`) and their mean.

    Raises:
      ValueError: If the directory holds no run, if the checkpoint does not exist or does not fit the
        model, or if the run needs `model` and it is missing.

    Example:
      >>> config = ccl_jax.Config(agents=2, partition="iid", epochs=1, figures=False, quiet=True)
      >>> result = ccl_jax.train(config.replace(workdir="runs/example"))
      >>> run = ccl_jax.load_run("runs/example", checkpoint="best")
      >>> run.predict(jnp.zeros((5, 8, 8, 1), jnp.uint8)).shape
      (5, 10)
    """
    environment.check_fork()
    files = RunDirectory(directory)
    config = _config(files)
    saved = Checkpoints(files.checkpoints)
    step = saved.choose(checkpoint)
    info = _info(files, config)
    kind = kind_of(config.model)
    config = kind.locate(config, files)
    model = in_memory.fit_model(_make_model(files, config, info, model), config, info)
    kind.check_unchanged(files, kind.identity(config, info.num_classes))
    model = kind.as_recorded(model, config, files)
    evaluation.forget_own(model)
    held = files.own_agents()  # A site has the models of its own agents.
    own = config if held is None else config.replace(agents=len(held))
    with jax.enable_x64(False):  # As in training.
        agents = _models(config, model, info, saved, step, own.agents)
        run = LoadedRun(
            files.path, own, info, step, saved.row(step), model, agents, consensus(agents)
        )
        run = dataclasses.replace(run, privacy=_guarantee(files))
        return run if held is None or config.process_id is None else _at_real_site(run, saved)


def _guarantee(files: RunDirectory) -> Guarantee | None:
    if not (files.path / "privacy.json").exists():
        return None
    try:
        return Guarantee(**files.read_json("privacy.json"))
    except (TypeError, ValueError):
        raise ValueError(f"{files.path}/privacy.json is damaged. Restore or delete it.") from None


def _at_real_site(run: LoadedRun, saved: Checkpoints) -> LoadedRun:
    """Replaces the mean of a site's own agents by the consensus model, if the site has stored it."""
    run = dataclasses.replace(run, site=run.config.process_id)
    if (leaves := saved.consensus(run.step)) is not None:
        stored = jax.tree.unflatten(jax.tree.structure(run.consensus), jax.device_put(leaves))
        return dataclasses.replace(run, consensus=stored)
    # Format 2 did not store it, but after a final merge every agent has it.
    has_ended = run.row is not None and run.row["epoch"] == run.config.epochs
    return dataclasses.replace(run, has_consensus=run.config.final_merge and has_ended)


def _make_model(files: RunDirectory, config: Config, info: DatasetInfo, given: Any) -> Any:
    """The model that the settings name, or the module that the caller has `given` in its place."""
    if "model" not in python_objects.placeholders(config):
        if given is not None:
            raise ValueError(
                f"{files.path} was trained with the registered model {config.model}. Omit `model`."
            )
        return kind_of(config.model).make(config, info.num_classes)
    if given is None:
        raise ValueError(
            f"{files.path} was trained with a module that was passed in Python ({config.model}). Load "
            "it with ccl_jax.load_run(directory, model=module). To use the commands, train with a "
            "model that is registered with ccl_jax.models.register."
        )
    return python_objects.as_model(given)


def _config(files: RunDirectory) -> Config:
    """The settings of a run, of this version or an older one, whose method and model are known here."""
    there = files.settings()
    made = there.pop("made_with", {})
    try:
        # No path of the machine that made it is asked for, and no processes are joined.
        config = Config(**there | {"workdir": str(files.path), "resume": False})
        algorithms.get(config.algorithm)
        if not pretrained.source_of(config.model) and "model" not in python_objects.placeholders(
            config
        ):
            look_up_own("model", config.model, models.MODELS)
        return config
    except (TypeError, ValueError) as error:
        version = [f"ccl_jax {made['ccl_jax']}"] if "ccl_jax" in made else []
        made_with = " ".join([*version, *console.given_extensions(made.get("command", []))])
        by = f", made with {made_with}," if made_with else ""
        raise ValueError(f"{files.path}/config.json{by} cannot be used: {error}") from None


def _info(files: RunDirectory, config: Config) -> DatasetInfo:
    """From dataset.json; of a run that is older than that file, from its dataset."""
    if not (files.path / "dataset.json").exists():
        return DatasetInfo.of(run_data.load(config).dataset)
    try:
        return DatasetInfo.from_json(files.read_json("dataset.json"))
    except (ValueError, TypeError, AttributeError):
        raise ValueError(f"{files.path}/dataset.json is damaged") from None


def _models(
    config: Config, model: nn.Module, info: DatasetInfo, saved: Checkpoints, step: int, held: int
) -> dict[str, PyTree]:
    """The models in use at a checkpoint of so many agents, by flax's collections."""
    stack = lambda tree, agents: jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((agents, *x.shape), x.dtype), tree
    )
    params, model_state = models.shapes(model, info.image_shape)
    like = TrainState(**dict.fromkeys(TrainState._fields))._replace(
        params=stack(params, held), model_state=stack(model_state, held)
    )
    # Which models an algorithm uses depends neither on an Optax optimizer nor on the edges of the graph.
    placeholders = python_objects.placeholders(config)
    config = config.replace(hparam=()) if "optimizer" in placeholders else config
    config = config.replace(topology="ring") if "topology" in placeholders else config
    algorithm = algorithms.get(config.algorithm).make(**config.hyperparameters())
    if algorithm.models is not algorithms.Algorithm._field_defaults["models"]:
        talk = Round(Network(preparation.make_topology(config)), 0)
        begun = jax.eval_shape(lambda x: algorithm.init(x, talk), stack(params, config.agents))
        own = lambda x: jax.ShapeDtypeStruct((held, *x.shape[1:]) if x.ndim else (), x.dtype)
        like = like._replace(algorithm=jax.tree.map(own, begun))
    arrays = saved.arrays(step)
    state = saved.read(step, like, arrays)
    # The state of an optimizer object is known only from the checkpoint.
    weights = evaluated_weights.to_average(algorithm.models(state.params, state.algorithm), arrays)
    return {"params": weights, **state.model_state}
