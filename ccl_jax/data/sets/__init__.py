"""The sources of datasets. Importing this package registers those in `__all__`.

digits, elpv           datasets that come with other packages
published              CIFAR, MNIST and others, each described by a `declaration`
photographs, folders/  image files, and the manifest that lists them
own, formats/          a user's arrays and tables, and the readers of file formats
hub/, tfds             the Hugging Face Hub and TensorFlow Datasets
file_names, spelling   the handling of names that all readers share
linking, measuring     the groups of images, and the constants that normalise them
"""

from ccl_jax._core import lazy

# First, because the sources import these modules.
lazy.attach(__name__, optional=("folders", "spelling", "tfds"))

from ccl_jax.data.sets import digits, elpv, hub, own, photographs, published  # noqa: E402
