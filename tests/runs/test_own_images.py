"""A user's own images train without flags: what is chosen for them, and that given settings win."""

import json

import numpy as np
import pytest

from ccl_jax.runs.adapters.images import own_images
from ccl_jax.runs.config import Config
from tests.support import tiny_main


@pytest.fixture
def images(tmp_path):
    """Makes an .npz of so many grey images for training, and one of each class for testing."""

    def make(labels, side=16):
        path, classes = tmp_path / "images.npz", np.unique(labels)
        shade = lambda y: np.broadcast_to(
            (20 * y[:, None, None]).astype(np.uint8), (len(y), side, side)
        )
        np.savez(
            path,
            train_images=shade(labels),
            train_labels=labels,
            test_images=shade(classes),
            test_labels=classes,
        )
        return Config(dataset="npz", data_dir=str(path), agents=4, batch_size=0, model="digits-cnn")

    return make


def settings(config, names=own_images.CHOSEN):
    chosen, _ = own_images.fit(config, names)
    return {name: getattr(chosen, name) for name in own_images.CHOSEN}


def test_few_images_get_many_epochs_and_many_images_few(images, capsys):
    """Agents with 10 images take 5 steps of 2 an epoch; with 2,000, 63 of 32."""
    usual = {"model": "resnet8", "norm": None, "lr": 0.05, "partition": "dirichlet"}
    assert settings(images(np.arange(40) % 4)) == usual | {"epochs": 80}
    said = capsys.readouterr().err
    assert said == (
        "Settings chosen for 40 training images: --model=resnet8 --lr=0.05 --epochs=80\n"
    )
    assert settings(images(np.arange(8000) % 4)) == usual | {"epochs": 10}
    # Smaller images need less.
    small = {"model": "digits-cnn", "epochs": 80}
    assert settings(images(np.arange(40) % 4, side=8)) == usual | small


def test_given_settings_win(images):
    config = images(np.arange(40) % 4).replace(epochs=3, model="lenet5")
    assert settings(config, own_images.CHOSEN - {"epochs"})["epochs"] == 3
    # Published without normalisation, which is only for those who ask for it.
    assert settings(config, {"norm"})["norm"] == "evonorm"
    assert settings(config.replace(norm="none"), {"lr"})["norm"] == "none"


@pytest.mark.slow
def test_classes_of_very_different_sizes_are_dealt_out_too(images):
    uneven = images(np.repeat(np.arange(4), [300, 5, 3, 2])).replace(agents=8)
    assert settings(uneven)["partition"] == "dirichlet-clean"
    with pytest.raises(ValueError, match="Use a larger alpha or the partition 'dirichlet-clean'"):
        settings(uneven, own_images.CHOSEN - {"partition"})


@pytest.mark.slow
def test_a_run_stores_what_was_chosen_and_goes_on_with_it(images, tmp_path, capsys):
    config = images(np.arange(40) % 4)
    flags = ["main", "--dataset=npz", f"--data_dir={config.data_dir}", "--algorithm=dsgd"]
    flags += ["--devices=1", "--nofigures", f"--workdir={tmp_path}/run"]
    assert tiny_main.main(flags) == 0
    stored = json.loads((tmp_path / "run/config.json").read_text())
    assert (stored["lr"], stored["batch_size"]) == (0.05, 2)
    assert tiny_main.main([*flags, "--resume", "--epochs=8"]) == 0
    assert "from 6 to 8 epochs" in capsys.readouterr().err
