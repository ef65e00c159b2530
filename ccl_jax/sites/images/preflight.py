"""The checks that a real site makes on its own, before it connects to the others.

A site that would fail anyway must not take part in the start, nor keep its neighbours waiting.
"""

import hashlib
import json

import jax

from ccl_jax import models
from ccl_jax.data.dataset import Dataset
from ccl_jax.runs import api
from ccl_jax.runs.adapters import images
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import check_directory, provenance
from ccl_jax.runs.storage import site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import rehearsal, run_identity
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.images import description
from ccl_jax.sites.joint_run import sums


def check(config: Config, dataset: Dataset | None, connection: Connection) -> None:
    """Raises ValueError for a problem with this site's settings, images or run directory.

    Nothing is left on the disk. Without a dataset, the checks that need images are skipped.
    """
    directory = RunDirectory(config.workdir or "")
    _check_directory(config, directory)
    run_identity.resumed_record(directory, connection)
    api.check_settings(config)
    if connection.site_batch_size is not None:
        description.check_site_batch_size(config, connection.site_batch_size)
    if config.init_from:
        api.make_request(config, directory).earlier()
    model_bytes = 0
    if dataset is not None:
        if config.resume and site_task_file.read(directory).examples != checksum(dataset):
            raise ValueError(
                f"This site's examples or labels have changed since {directory.path} was started. To "
                "continue that run, pass the original data. To train on the changed data, stop all "
                "sites, and start a new run with a new --workdir at every site."
            )
        model = images.make_model(config, max(2, dataset.num_classes))
        leaves = jax.tree.leaves(models.shapes(model, dataset.image_shape))
        model_bytes = sum(x.size * x.dtype.itemsize for x in leaves)
    # The last checkpoint has at least the site's model and the consensus model.
    rehearsal.check_disk(directory.path, 2 * model_bytes)


def checksum(dataset: Dataset) -> str:
    """Returns the SHA-256 of a site's images, labels and class names."""
    pixels = provenance.digest([dataset.train_images, dataset.test_images])
    labels = [dataset.train_labels.tolist(), dataset.test_labels.tolist()]
    return hashlib.sha256(json.dumps([pixels, labels, dataset.class_names]).encode()).hexdigest()


def _check_directory(config: Config, directory: RunDirectory) -> None:
    has_run = sums.has_begun(directory) and site_task_file.exists(directory)
    if (directory.path / "config.json").exists() or (has_run and not config.resume):
        raise ValueError(f"{directory.path} already holds another run. Choose another --workdir.")
    has_checkpoints = any(directory.checkpoints.glob("[0-9]*"))
    if not config.resume and (has_checkpoints or sums.has_begun(directory)):
        raise ValueError(
            f"{directory.path} holds a run, but no site.json or no {site_task_file.NAME}, so that "
            "run is unknown. Restore that file, or pass another --workdir."
        )
    check_directory(config, directory, images.ImageProblem.identify_model)
    if directory.path.is_dir():
        with directory.lock():
            pass
