"""The checks that a real site makes on its own, before it connects to the others.

A site that would fail anyway must not take part in the start, nor keep its neighbours waiting.
"""

import jax

from ccl_jax import models
from ccl_jax.data.dataset import Dataset
from ccl_jax.runs import api, trackers
from ccl_jax.runs.adapters import images
from ccl_jax.runs.checkpoints import check_utf8
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import rehearsal
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.images import description


def check(config: Config, dataset: Dataset | None, connection: Connection) -> None:
    """Raises ValueError for a problem with this site's settings, images or run directory.

    Nothing is left on the disk. Without a dataset, the checks that need images are skipped.
    """
    directory = RunDirectory(config.workdir or "")
    check_utf8(directory.path)
    if config.resume:
        directory.settings()  # Raises if there is no run.
    else:
        _check_unused(directory)
    if directory.path.is_dir():
        with directory.lock():
            pass
    api.check_settings(config.replace(agents=sum(connection.agents)))
    if connection.site_batch_size is not None:
        description.check_site_batch_size(config, connection.site_batch_size)
    trackers.check_installed(["tensorboard"] * config.tensorboard)
    if config.init_from:
        api.make_request(config, directory).earlier()
    model_bytes = 0
    if dataset is not None:
        _check_agents(config, dataset)
        model = images.make_model(config, max(2, dataset.num_classes))
        leaves = jax.tree.leaves(models.shapes(model, dataset.image_shape))
        model_bytes = sum(x.size * x.dtype.itemsize for x in leaves)
    # The last checkpoint has at least the agents' models and the consensus model.
    rehearsal.check_disk(directory.path, (config.agents + 1) * model_bytes)


def _check_unused(directory: RunDirectory) -> None:
    directory.check_free()
    if any(directory.checkpoints.glob("[0-9]*")):
        raise ValueError(
            f"{directory.path} has checkpoints but no config.json, so their run is unknown. Restore "
            "that file, or pass another --workdir."
        )


def _check_agents(config: Config, dataset: Dataset) -> None:
    size = len(dataset.train_labels)
    if size < config.agents:
        raise ValueError(
            f"This site has {size} training images for {config.agents} agents. Pass fewer --agents."
        )
