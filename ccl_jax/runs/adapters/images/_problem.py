"""Image classification as a `Problem`."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import models, privacy
from ccl_jax._core import randomness
from ccl_jax.data import (
    augment,
    copies,
    datasets,
    declared_classes,
    feature_shift,
    heterogeneity,
    image_readers,
    partition,
)
from ccl_jax.data.dataset import DatasetInfo, renumber
from ccl_jax.data.examples import Examples, Reader
from ccl_jax.data.feeds import Feed
from ccl_jax.data.partition import Partition
from ccl_jax.models import finetuning, model_files, pretrained
from ccl_jax.runs.adapters.images import (
    _earlier_model,
    _from_file,
    _privacy,
    _warnings,
    figures,
    first_classifier,
    in_memory,
    selection,
    sources,
    stored_data,
)
from ccl_jax.runs.adapters.images import model as image_model
from ccl_jax.runs.adapters.images.predictor import ImagePredictor
from ccl_jax.runs.adapters.images.sources import AnyDataset
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import backbones, pinning
from ccl_jax.runs.inputs import Inputs
from ccl_jax.runs.preparation import Run, provenance, python_objects, run_data, run_inputs
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.problem import Learner, Problem, Request, Start, Testing, make_partition
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import as_functional, initial_state, metrics
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

_PERSONAL_BATCH_SIZE = 32

# The number of images on which a PyTorch model is compared with its conversion.
_COMPARED_IMAGES = 4


class ImageProblem(Problem):
    """Classifies the images of a dataset. `Problem` documents the methods.

    Args:
      request: The settings, and the model if it is an object.
      images: The images that the run trains on and is evaluated on.
      notes: Remarks on them.
      domains: `[n]`, the domain of each training image, if there are several.
      seen: The value of the attribute, if another run has computed it.
    """

    repeats_last_batch = True

    def __init__(
        self,
        request: Request,
        images: AnyDataset,
        notes: Sequence[str] = (),
        domains: np.ndarray | None = None,
        seen: backbones.Seen | None = None,
    ) -> None:
        self.config = config = request.config
        self._request, self._images, self._domains = request, images, domains
        self.notes, self.class_names = notes, images.class_names
        self.dataset = sources.without_measured_constants(config, images)
        if pretrained.source_of(config.model):
            self.dataset = backbones.keep_pixels(self.dataset)
        train, self.test = image_readers.examples_of(images, config.workers, config.max_unreadable)
        self.train = dataclasses.replace(train, groups=_privacy.groups_of(images))
        if seen is not None:
            self.seen = seen

    def with_images(self, images: AnyDataset, seen: backbones.Seen | None = None) -> Self:
        """Returns the problem of the same model on other images."""
        return type(self)(self._request, images, self.notes, self._domains, seen)

    @classmethod
    def check_settings(cls, config: Config) -> None:
        sources.check_data_settings(config)
        privacy.check_centring(config)
        directory = RunDirectory(config.workdir or "")
        if config.resume and pinning.is_compared_by_content(config, directory):
            config = pinning.pin_for_resume(config, directory, cls.identify_model)
        if model_files.is_file(config.model):  # It may not support two classes.
            _from_file.check_settings(config)
        else:
            image_model.make_model(config, num_classes=2)
        augment.make(config.augment)

    @classmethod
    def fine_tuning_rate(cls, config: Config) -> float:
        # Clipping shrinks private gradients, so private runs keep the higher rate.
        return finetuning.learning_rate(config.train) if config.dp_epsilon is None else config.lr

    @classmethod
    def identify_model(cls, config: Config) -> dict[str, str]:
        return backbones.identity(config)

    @classmethod
    def read(cls, config: Config) -> AnyDataset:
        return sources.first_set(config)

    @classmethod
    def of(cls, request: Request, dataset: Any = None) -> Self:
        config = request.config
        sources.check_data_settings(config)
        sets: list[Any] = sources.all_sets(config, dataset)
        if config.renumber_labels:
            sets = [renumber(each) for each in sets]
        sets = [declared_classes.apply(each, config.class_names) for each in sets]
        notes = [x for pair in zip(_source_names(config), sets, strict=True) for x in _notes(*pair)]
        sets = [selection.select(config, each) for each in sets]
        if config.domain and sources.separates_copies(config):
            by_name = dict(zip(_source_names(config), sets, strict=True))
            sets = list(selection.apart_from_each_other(config, by_name, "domains").values())
        notes += [note for each in sets for note in each.notes if note not in notes]
        images, domains = heterogeneity.join(sets) if config.domain else (sets[0], None)
        return cls(request, images, notes, domains)

    @classmethod
    def restore(cls, request: Request, checkpoints: Path, checks_model: bool) -> ImagePredictor:
        config, files, module, _ = request
        info = _stored_info(files, config)
        is_object = "model" in python_objects.placeholders(config)
        if module is not None and not is_object:
            raise ValueError(
                f"{files.path} was trained with the registered model {config.model}. Omit `model`."
            )
        if module is None and is_object:
            raise ValueError(
                f"{files.path} was trained with a module that was passed in Python ({config.model}). "
                "Load it with ccl_jax.load_run(directory, model=module). To use the commands, train "
                "with a model that is registered with ccl_jax.models.register."
            )
        model = _make_model(
            config, info, None if module is None else python_objects.as_model(module)
        )
        pinning.check_unchanged(files, backbones.identity(config, info.num_classes))
        predictor = ImagePredictor(pinning.with_recorded_normalisation(model, config, files), info)
        if checks_model:
            traced = (as_functional(predictor.model), predictor.shapes, _one_image(info))
            run_inputs.check_loaded(files, config, *traced)
            _check_frozen_weights(files, predictor.model)
        return predictor

    def partition(self, config: Config, min_samples: int) -> Partition:
        if self._domains is None:
            return super().partition(config, min_samples)

        def of_domain(labels: np.ndarray, agents: int, domain: int = 0) -> Partition:
            seed = randomness.seed_of(config.seed, domain)
            # The users of several datasets are not told apart.
            return make_partition(config, labels, None, agents, seed, min_samples)

        return partition.by_domain(
            self._images.train_labels, self._domains, config.agents, of_domain
        )

    def divided(self, config: Config, shards: Partition) -> tuple[Self, dict[str, Any]]:
        images, notes, clean = self._images, list(self.notes), self._images.train_labels
        missing = np.setdiff1d(clean, clean[np.concatenate(shards.indices)])
        if lost := _named(images, np.isin(range(images.num_classes), missing)):
            notes.append(
                f"No agent holds an image of {lost}. Use more agents or a more even partition."
            )
        shifts, rates = sources.check_data_settings(config)
        if any(rates):
            noisy = heterogeneity.label_noise(clean, shards, rates, images.num_classes, config.seed)
            images = images.with_labels(noisy)
        domains = np.zeros(len(clean), int) if self._domains is None else self._domains
        entries = describe(shards, images, domains, images.train_labels != clean)
        entries["domains"] = _source_names(config)
        for shift, degree in zip(shifts, self._degrees(config, shifts), strict=True):
            entries[f"feature_shift {shift.kind}:{shift.strength:g}"] = degree
        return type(self)(self._request, images, notes, self._domains), entries

    def checksums(self) -> dict[str, str]:
        return stored_data.checksums(self._images) | _frozen_weights(self.model)

    def split_checksum(self, shards: Partition) -> str:
        return provenance.of_split((self._images.train_labels, self._images.test_labels), shards)

    def doubt_about_split(self, directory: RunDirectory) -> str | None:
        return stored_data.doubt_about_split(directory, self._images)

    def groups_to_protect(self, config: Config, shards: Partition) -> np.ndarray | None:
        return _privacy.groups_to_protect(config, self._images, shards)

    def copies(self) -> np.ndarray:
        return self._copies

    @functools.cached_property
    def _copies(self) -> np.ndarray:
        return copies.find([self.train], [image_readers.keys_of(self.train)])[0]

    def privacy_terms(self, config: Config, data: Data) -> "privacy.Terms":
        return _privacy.terms(self._images, data)

    @functools.cached_property
    def model(self) -> Any:  # type: ignore[override]
        config, directory, module, _ = self._request
        model = _make_model(config, self.dataset, module)
        return (
            pinning.with_recorded_normalisation(model, config, directory)
            if config.resume
            else model
        )

    def check_model(self, batch_size: int) -> None:
        config, model, dataset = self.config, self.model, self.dataset
        _check_data_dir(config)
        # This raises an error if the images are too small for the model.
        image_model.prepare_memory(model, dataset.image_shape, batch_size)
        if self._request.module is not None or model_files.is_file(config.model):
            image_model.check_logits(model, dataset.image_shape, dataset.num_classes)
        augment.make(config.augment, dataset.image_shape[:2])

    def inputs_of_model(self) -> Inputs:
        identity = backbones.identity(self.config, self.dataset.num_classes)
        return {"pretrained": identity} if identity else {}

    @functools.cached_property
    def seen(self) -> backbones.Seen:
        """The model and the images as training sees them. For a pretrained one, this takes a while."""
        return backbones.see(self.config, self.model, self.dataset)

    @functools.cached_property
    def learner(self) -> Learner:
        config, (model, dataset) = self.config, self.seen
        info = DatasetInfo.of(dataset)
        if isinstance(dataset, backbones.Activations):
            prepare = image_model.Prepare(info, dataset.augment, has_views=True)
        else:
            prepare = image_model.Prepare(info, augment.make(config.augment, info.image_shape[:2]))
        shapes = models.shapes(model, info.image_shape)
        return Learner(
            image_model.binder(model),
            jax.device_put(finetuning.divide(model)[1]),
            shapes,
            _one_image(info),
            *image_readers.examples_of(dataset, config.workers, config.max_unreadable),
            whole=(as_functional(model), shapes),
            num_classes=dataset.num_classes,
            prepare=prepare,
        )

    @property
    def testing(self) -> Testing:
        return Testing(
            image_model.images_per_pass(),
            ("balanced_accuracy", *metrics.REGISTRY),
            has_plain_loss=True,
            has_all_agents=True,
            by_class=True,
            has_ending=True,
            personal_batch_size=_PERSONAL_BATCH_SIZE,
        )

    @functools.cached_property
    def predictor(self) -> ImagePredictor:
        return ImagePredictor(self.model, DatasetInfo.of(self.dataset))

    def activation_bytes(self, batch_size: int) -> int:
        return models.forward_bytes(self.seen.model, self.seen.dataset.image_shape, batch_size)

    def check(self, run: Run) -> None:
        if (torch_model := image_model.torch_model_of(self.model)) is None:
            return
        if run.objective.weights and not torch_model.has_features:
            raise ValueError(
                f"CCL and other feature losses need features, but {torch_model.display_name} returns "
                "only logits, which no nn.Linear computes. Return (features, logits) from forward."
            )
        stored = self.train.take(np.arange(min(_COMPARED_IMAGES, self.train.size)))[0]
        inputs = image_model.Prepare(DatasetInfo.of(self.dataset))(jnp.asarray(stored), None)
        is_vector = isinstance(self.model, in_memory.VectorModel)
        torch_model.check(self.model.vectors(inputs) if is_vector else inputs)

    def untrained_variables(self) -> Variables | None:
        if not isinstance(self.dataset, in_memory.FloatDataset):
            return None
        return self._draw(jax.random.key(self.config.seed), None)[0]

    def locate(self, examples: Examples, position: int) -> str:
        origins = (
            self.dataset.train_origins if examples is self.train else self.dataset.test_origins
        )
        return in_memory.locate(origins, position)

    @functools.cached_property
    def _draw(self) -> Callable[..., tuple[Variables, jax.Array]]:
        return initial_state.make_draw(self.seen.model, self.seen.dataset.image_shape)

    def start(self, run: Run) -> Start:
        config, dataset = run.config, self.seen.dataset
        params = first_classifier.initial_params(config, self.seen, run.data)
        variables, key = self._draw(jax.random.key(config.seed), params)
        if torch_model := image_model.torch_model_of(self.seen.model):
            # Runs of several seeds may share a problem.
            variables = torch_model.initial(config.seed)
        if config.init_from:
            earlier, drawn = self._request.earlier(), self.predictor.join(*variables)
            variables = self.predictor.split(
                _earlier_model.load(earlier, drawn, dataset.class_names)
            )
        return Start(variables, key, first_classifier.initial_kept(config, self.seen, run.data))

    def start_bytes(self, config: Config) -> int:
        return first_classifier.message_bytes(config, self.seen)

    def transform_feed(self, run: Run, feed: Feed) -> Feed:
        if not (shifts := self._shifts(run)):
            return feed
        return feature_shift.Shifted(
            feed, shifts, self._degrees(run.config, shifts), self.dataset.scale
        )

    def examples_of(self, run: Run, agent: int) -> Reader:
        examples = super().examples_of(run, agent)
        if not (shifts := self._shifts(run)):
            return examples
        degrees = self._degrees(run.config, shifts)
        shift = jax.jit(feature_shift.make(shifts, degrees, self.dataset.scale))
        return _Shifted(examples, functools.partial(shift, [x[None, agent] for x in degrees]))

    def _shifts(self, run: Run) -> tuple["feature_shift.Shift", ...]:
        """The images of sites differ by themselves."""
        return () if run.data.sites else sources.check_data_settings(run.config)[0]

    def _degrees(
        self, config: Config, shifts: Sequence["feature_shift.Shift"]
    ) -> tuple[np.ndarray, ...]:
        if not shifts:
            return ()
        return feature_shift.degrees(
            shifts, config.agents, self.dataset.image_shape[2], config.seed
        )

    def describe(self, size: str) -> str:
        return f"{self.config.model}, {size}; {self.config.dataset}"

    def warnings(self, run: Run) -> list[str]:
        found = list(_warnings.of(run))
        if run.config.init_from:
            found.append(
                _earlier_model.describe(self._request.earlier(), run.config.model, self.dataset)
            )
        return found

    def write(self, run: Run) -> None:
        run.directory.write_json("dataset.json", DatasetInfo.of(self.dataset)._asdict())
        stored_data.write_manifest(run.directory, self.dataset)

    def report(self, run: Run, rows: Sequence[Row], variables: dict[str, Any]) -> None:
        figures.report(run, rows, variables)


class _Shifted(Reader):
    """The images of one agent, with its feature shift."""

    def __init__(self, examples: Reader, shift: Callable[[np.ndarray], Any]) -> None:
        self._examples, self._shift = examples, shift
        self.name, self.size = examples.name, examples.size

    def take(self, rows: np.ndarray, epoch: int = 0) -> tuple[Any, ...]:
        images, *others = self._examples.take(rows, epoch)
        shifted = self._shift(images.reshape(1, -1, *images.shape[rows.ndim :]))
        return np.asarray(shifted).reshape(images.shape), *others


def divide(config: Config, dataset: AnyDataset | None = None) -> tuple[Problem, Data]:
    """Selects and divides the images of a run, without building it."""
    problem = ImageProblem.of(Request(config, RunDirectory(config.workdir or "")), dataset)
    return run_data.divide(config, problem)


def seen_of(run: Run) -> backbones.Seen:
    """Returns the model and the images of a run, as its training sees them."""
    assert isinstance(run.problem, ImageProblem)
    return run.problem.seen


def describe(
    shards: Partition, dataset: AnyDataset, domains: np.ndarray, wrong: np.ndarray
) -> dict[str, Any]:
    """Returns the content of partition.json. Label noise has made the `wrong` labels."""
    counts = partition.class_counts(shards, dataset.train_labels, dataset.num_classes)
    return run_data.describe(shards, counts) | {
        "classes": dataset.class_names,
        "domain_by_agent": [int(domains[own[0]]) for own in shards.indices],
        "wrong_labels_by_agent": [float(wrong[own].mean()) for own in shards.indices],
    }


def _make_model(config: Config, dataset: AnyDataset | DatasetInfo, module: Any) -> Any:
    model = image_model.make_model(config, dataset.num_classes) if module is None else module
    model = in_memory.fit_model(model, config, dataset)
    if image_model.torch_model_of(model):
        # This converts it. `models.shapes` would blame any error on the size of the images.
        jax.eval_shape(lambda: models.init(model, jax.random.key(0), dataset.image_shape))
    return model


def _frozen_weights(model: Any) -> dict[str, str]:
    """Checkpoints omit the frozen weights of a PyTorch model, which its file may read from anywhere."""
    torch_model = image_model.torch_model_of(model)
    checksum = torch_model and torch_model.frozen_checksum
    return {"frozen": checksum} if checksum else {}


def _check_frozen_weights(files: RunDirectory, model: Any) -> None:
    if run_inputs.changes(files, {"data": _frozen_weights(model)}):
        raise ValueError(
            f"The model's frozen weights have changed since {files.path} was trained, so its "
            "predictions would be wrong. Restore the weights that the model's file loads."
        )


def _one_image(info: DatasetInfo) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct((1, *info.image_shape), np.float32)


def _source_names(config: Config) -> list[str]:
    return [sources.source_name(*source) for source in sources.list_sources(config)]


def _stored_info(files: RunDirectory, config: Config) -> DatasetInfo:
    """Reads dataset.json, or the dataset if that file is missing."""
    if not (files.path / "dataset.json").exists():
        return DatasetInfo.of(divide(config)[1].dataset)
    try:
        return DatasetInfo.from_json(files.read_json("dataset.json"))
    except (ValueError, TypeError, AttributeError):
        raise ValueError(f"{files.path}/dataset.json is damaged") from None


def _check_data_dir(config: Config) -> None:
    """The default dataset must not take the place of a user's own files."""
    is_used = config.domain or config.resume
    if config.data_dir is not None and not is_used and config.dataset == Config.dataset:
        raise ValueError(
            f"--data_dir has no effect with the dataset {config.dataset}, which is built in. To train "
            "on your own images, pass --dataset=folder."
        )


def _notes(name: str, dataset: AnyDataset) -> list[str]:
    """What a user should know of the files of a set."""
    notes = [note] if (note := datasets.size_note(dataset)) else []
    notes += dataset.notes
    counts = np.bincount(dataset.train_labels, minlength=dataset.num_classes)
    if empty := _named(dataset, counts == 0):
        notes += [
            f"{name}: there is no training image of {empty}. --renumber_labels removes classes "
            "that have no test image either."
        ]
    return notes


def _named(dataset: AnyDataset, chosen: np.ndarray) -> str:
    """Which classes are chosen, `[classes]` bool, with their number; "" for none."""
    names = [name for name, yes in zip(dataset.class_names, chosen, strict=True) if yes]
    shown = ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
    return f"{len(names)} of {len(chosen)} classes ({shown})" if names else ""
