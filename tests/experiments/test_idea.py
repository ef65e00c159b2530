"""The picture of the idea: whose images it shows, and what the command writes."""

import matplotlib.image

from ccl_jax.runs import api
from experiments.digits import DEFAULTS
from experiments.idea import command as idea


def test_each_agent_shows_images_that_it_trains_on():
    data = api.divide(DEFAULTS)
    for own, shown in zip(data.partition.indices, idea.some_images(9), strict=True):
        held = data.dataset.train_images[own, ..., 0]
        assert shown.shape == (9, 8, 8) and len({image.tobytes() for image in shown}) == 9
        assert all((held == image).all(axis=(1, 2)).any() for image in shown)


def test_the_command_draws_it(tmp_path, capsys):
    path = tmp_path / "new" / "idea.png"
    assert idea.main(["idea", f"--output={path}"]) == 0
    assert capsys.readouterr().out == f"figure: {path}\n"
    height, width, _ = matplotlib.image.imread(path).shape
    assert (width, height) == (round(150 * idea.WIDTH), round(150 * idea.HEIGHT))
