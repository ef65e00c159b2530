"""Differential privacy for every training example of every agent (DP-SGD).

Each agent samples its batch by Poisson sampling, clips the gradient of every example, and adds Gaussian
noise to the sum (Abadi et al., "Deep Learning with Differential Privacy", arXiv:1607.00133). Whatever
an algorithm then computes and sends is post-processing. docs/privacy.md states what is protected.

A `Mechanism` describes the sampling, the clipping and the noise. The trainer builds one from the
settings of a run; in a loop of your own, use `calibrate`.
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.privacy._batch import PrivateBatch
    from ccl_jax.privacy._clipping import private_gradient
    from ccl_jax.privacy._guarantee import Guarantee, guarantee, unrecorded_guarantee
    from ccl_jax.privacy._mechanism import Mechanism, calibrate
    from ccl_jax.privacy._runs import for_run, steps_per_epoch, with_secret
    from ccl_jax.privacy._sampling import (
        PrivateFeed,
        Sampler,
        with_noise_key,
        without_data,
    )
    from ccl_jax.privacy._settings import PrivacySettings, check_settings

    # isort: split
    # For other packages of this project.
    from ccl_jax.privacy._clipping import noisy_mean
    from ccl_jax.privacy._guarantee import (
        EXAMPLE,
        GROUP,
        Terms,
        after,
        not_private,
    )
    from ccl_jax.privacy._mechanism import (
        default_delta,
        epsilon_if_all_collude,
        fewest_to_share,
        share_of_noise,
    )
    from ccl_jax.privacy._names import (
        CENTRE,
        EXACT_SUMS,
        INITIALIZED_FROM_DATA,
        STORED_STATISTICS,
        UNPROTECTED_START,
    )
    from ccl_jax.privacy._patients import most_agents
    from ccl_jax.privacy._patients import notes as patient_notes
    from ccl_jax.privacy._patients import require as require_patients
    from ccl_jax.privacy._runs import details as mechanism_details
    from ccl_jax.privacy._settings import (
        BATCH_NORM,
        LARGEST_EPSILON,
        OF_EACH_SITE,
        PATIENT,
        SENT_NEEDS,
        SHARED,
        check_centring,
        check_objective,
        colluders_of,
        unmet_centring_requirement,
    )
    from ccl_jax.privacy._totals import Spending, Total, totals
    from ccl_jax.privacy.statistics import CLASS_COUNTS, Releases

__all__ = ["Mechanism", "PrivateBatch", "calibrate", "private_gradient", "with_secret"]

lazy.attach(__name__, optional=("_accounting", "_mechanism", "centring"))
