"""Image classification as a `Problem`. Arrays in memory are stored as images too.

_problem                  `ImageProblem`
sources, in_memory        read the datasets that the settings name, or convert arrays
selection                 applies `data.splits` to a dataset
model                     the model, and the form in which it reads the images
_from_file, torch_model   a model from a user's file, and the adapter of a PyTorch module
first_classifier          the classifier with which fine-tuning starts
_earlier_model            the rules for the setting `init_from`
_privacy, _warnings       the words of a privacy statement, and the warnings about a model
own_images                default settings for a user's own images
stored_data               the checksums and the manifest of a run's images
predictor, figures        predictions, and the figure of features
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.runs.adapters.images._privacy import groups_of, has_patients
    from ccl_jax.runs.adapters.images._problem import ImageProblem, describe, divide, seen_of
    from ccl_jax.runs.adapters.images.model import make_model, prepare_memory


lazy.attach(__name__, optional=("_earlier_model", "_from_file", "torch_model"))
