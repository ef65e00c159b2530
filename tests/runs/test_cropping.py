"""Training crops photographs as the library of the checkpoint does."""

import json

import numpy as np
from PIL import Image

from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.runs.adapters.images.sources import first_set
from ccl_jax.runs.config import Config
from ccl_jax.sites.images import site_images
from experiments import shown
from tests.support import digits_of_sites


def test_new_runs_follow_transformers_and_stored_runs_keep_their_crop(tmp_path):
    """Of 15 columns, 8 are kept: from column 3 in transformers, and from 4 in torchvision."""
    columns = np.tile(10 * np.arange(15, dtype=np.uint8), (8, 1))
    for name in ("a/0", "a/1", "b/0", "b/1"):
        file = tmp_path / f"data/{name}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(columns).save(file)
    model = digits_of_sites.save_network(tmp_path / "network", seed=0)
    paths = {"data_dir": str(tmp_path / "data"), "workdir": str(tmp_path / "run")}
    config = Config(dataset="folder", model=model, image_size=8, **paths)

    def first_columns(config):
        """In training, at a site, and in predict."""
        dataset = first_set(config)
        at_site = site_images.read_site(config, tmp_path / "data")
        predicted = shown.given(file, DatasetInfo.of(dataset)).read(np.arange(1))
        return {
            x[0, 0, 0, 0] // 10 for x in (dataset.train_images, at_site.train_images, predicted)
        }

    assert first_columns(config) == {3}
    assert first_columns(config.replace(model="resnet8")) == {4}
    (tmp_path / "run").mkdir()
    for name in ("config.json", "dataset.json"):
        (tmp_path / "run" / name).write_text(json.dumps({"epochs": 1, "dataset": "folder"}))
    assert first_columns(config) == {4}
