"""The evaluator of a run on images, built without a run."""

from ccl_jax import models
from ccl_jax.data import image_readers
from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.runs.adapters.images.model import Prepare, binder
from ccl_jax.training import evaluator, metrics
from ccl_jax.training.evaluation import Agents, Evaluation


def evaluator_of(model, dataset, batch_size=25, plan=None, together=1, max_unreadable=10):
    task = evaluator.Tested(binder(model), Prepare(DatasetInfo.of(dataset)))
    _, test = image_readers.examples_of(dataset, workers=2, max_unreadable=max_unreadable)
    shapes = models.shapes(model, dataset.image_shape)
    recorded = ("balanced_accuracy", *metrics.REGISTRY)
    return evaluator.Evaluator(task, shapes, (), test, recorded, batch_size, plan, together)


def evaluation_of(of_images, agents, class_counts=None):
    return Evaluation(of_images, (), Agents(range(agents), class_counts=class_counts))
