"""Settings that suit a user's own images: network, learning rate, epochs, data partition.

They are chosen before a run begins, which then has plain values like any other. The batch size is chosen
with the data (`run_data`).
"""

from collections.abc import Collection

from ccl_jax.data import feeds
from ccl_jax.data.dataset import Dataset, StreamedDataset
from ccl_jax.devices import hosts
from ccl_jax.models import pretrained
from ccl_jax.runs.adapters.images import ImageProblem, divide, sources
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import as_begun, stored_run

# What is chosen, unless it was given.
CHOSEN = frozenset(["partition", "model", "norm", "lr", "epochs"])

# Steps in which sets of some hundred images were learnt, and the fewest epochs of larger ones.
STEPS, FEWEST_EPOCHS = 400, 10

# The network for images of these sides in pixels, where it learnt shapes, digits and colours, with and
# without CCL. Smaller images need less, and with larger ones it is slow.
NETWORK, SIDES = "resnet8", range(12, 65)


@hosts.together()
def fit(config: Config, free: Collection[str]) -> tuple[Config, Dataset | StreamedDataset | None]:
    """Chooses settings for the images of a run, and says so; one that goes on keeps what it has.

    Those that are `free`, some of `CHOSEN`, may be chosen. The dataset is returned, too, if it was read.
    """
    if config.resume:
        stored = stored_run(config)  # Several methods or seeds share these settings.
        return as_begun(config, stored, sorted(free)) if stored else config, None
    dataset = sources.first_set(config)
    fits = "model" in free and max(dataset.image_shape[:2]) in SIDES
    chosen: dict[str, str | float] = {"model": NETWORK if fits else config.model}
    try:
        data = divide(config, dataset)[1]
    except ValueError:
        # The published split cannot deal classes of very different sizes to many agents.
        chosen["partition"] = "dirichlet-clean"
        if "partition" not in free:
            raise
        data = divide(config.replace(partition="dirichlet-clean"), dataset)[1]
    lenet = config.model == "lenet5"
    if lenet:
        chosen["norm"] = "evonorm"  # Without, as published, CCL diverges on many images.
    steps = feeds.steps_per_epoch(data.partition, data.batch_size)
    # At 0.02 LeNet-5 falls to chance on more of the small sets.
    lr = 0.01 if lenet else 0.05
    if pretrained.source_of(config.model):
        lr = ImageProblem.fine_tuning_rate(config)
    chosen |= {"lr": lr, "epochs": max(FEWEST_EPOCHS, -(-STEPS // steps))}
    chosen = {name: value for name, value in chosen.items() if name in free}
    if chosen:
        flags = " ".join(f"--{name}={value}" for name, value in chosen.items())
        hosts.note(f"Settings chosen for {len(dataset.train_labels)} training images: {flags}")
    return config.replace(**chosen), dataset
