"""The privacy settings of a run, and the combinations that the guarantee cannot cover."""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Protocol

from ccl_jax import losses
from ccl_jax._core import ranges
from ccl_jax._core.settings import in_group
from ccl_jax.data.augment import FLIP_TURN
from ccl_jax.models.finetuning import HEAD

setting = in_group("Differential privacy")

# Beyond this range, the accountant needs gigabytes of memory, and the guarantee has no practical use.
LARGEST_EPSILON = 100
EPSILON = ranges.Range(f"0.01 to {LARGEST_EPSILON}", lambda x: 0.01 <= x <= LARGEST_EPSILON)
DELTA = ranges.Range("at least 1e-12 and below 1", lambda x: 1e-12 <= x < 1)

PATIENT = "patient"
FULL, SHARED = "full", "shared"

OF_EACH_SITE = ("dp_noise", "dp_colluders")
"""The settings that each real site chooses for itself."""

# These are accepted without a budget, so that a loop over budgets can include a run without privacy.
_CUSTOMARY = {"dp_delta": 1e-5, "dp_unit": "image", "dp_secret": False}

BATCH_NORM = (
    "Batch norm cannot be used with differential privacy, because its statistics combine the examples "
    "of a batch and are stored without noise. Use another normalisation, such as --norm=group."
)

SENT_NEEDS = {"class_sums", "neighbor_prototypes"}
"""The needs of feature losses that agents send to their neighbours without noise."""


@dataclasses.dataclass(frozen=True)
class PrivacySettings:
    """The privacy budget of a run, and how it is spent."""

    _: dataclasses.KW_ONLY
    dp_epsilon: float | None = setting(
        None,
        "privacy budget epsilon of each example or patient for the whole run (pip install "
        "dp-accounting); default: no differential privacy",
        EPSILON,
    )
    dp_delta: float | None = setting(
        None,
        "privacy parameter delta; default: 1e-5, or the largest power of ten below 1 / the number "
        "of images or patients if that is smaller",
        DELTA,
    )
    dp_clip: float = setting(
        1.0, "largest l2 norm of the gradient of one image or patient", ranges.POSITIVE
    )
    dp_sample_rate: float | None = setting(
        None,
        "probability that an image or patient is in a batch, in (0, 1]; 1 uses full batches; default: "
        "--batch_size / the largest agent's number of them",
        ranges.UP_TO_1,
    )
    dp_unit: str | None = setting(
        None,
        "what the guarantee protects: image (one example), or patient (all examples of a group; see "
        "--group_column, or train_groups of a task); default: patient if patients or groups are known",
    )
    dp_group_size: int = setting(
        8,
        "with --dp_unit=patient, the largest number of a patient's images in one step",
        ranges.COUNT,
    )
    dp_secret: bool | None = setting(
        None,
        "draw batches and noise from the operating system; default: true. --nodp_secret derives them "
        "from the seed, so that a simulation is reproducible but not private. Real sites ignore it",
    )
    dp_centring: float = setting(
        0.0,
        "fraction of the privacy budget to spend on the mean of the features, which is then subtracted "
        "before gradients are clipped; only for a linear classifier with full batches (docs/privacy.md)",
        ranges.Range("0 to 0.5", lambda x: 0 <= x <= 0.5),
    )
    dp_noise: str = setting(
        FULL,
        "full: add all the noise at this site; shared: add only a share of it to masked sums, and rely "
        "on the other sites to add theirs. Each real site chooses for itself",
    )
    dp_colluders: int = setting(
        1,
        "with --dp_noise=shared, the number of colluding sites against which the guarantee holds; "
        "0 simulates a trusted server",
        ranges.at_least(0),
    )


# The decorator makes the members read-only, like those of a `Config`.
@dataclasses.dataclass(frozen=True, match_args=False)
class RunSettings(Protocol):
    """The settings of a run on which its privacy depends. `Config` has all of them."""

    dp_epsilon: float | None
    dp_delta: float | None
    dp_clip: float
    dp_sample_rate: float | None
    dp_unit: str | None
    dp_group_size: int
    dp_secret: bool | None
    dp_centring: float
    dp_noise: str
    dp_colluders: int
    algorithm: str
    train: str
    augment: str
    compression: str
    lambda_m: float
    batch_size: int
    epochs: int
    lambda_d: float
    sam_rho: float
    logit_adjustment: float
    measure_heterogeneity: bool
    norm: str | None
    on_divergence: str
    batch_devices: int

    def feature_losses(self) -> tuple[tuple[str, float], ...]: ...

    def hyperparameters(self) -> Mapping[str, object]: ...


def check_settings(config: RunSettings) -> None:
    """Raises ValueError if a run would release something that its guarantee does not cover."""
    if config.dp_epsilon is None:
        for field in dataclasses.fields(PrivacySettings):
            customary = _CUSTOMARY.get(field.name, field.default)
            if getattr(config, field.name) not in (field.default, customary):
                raise ValueError(
                    f"--{field.name} has no effect without a privacy budget. Add --dp_epsilon, for "
                    "example --dp_epsilon=3."
                )
        return
    if config.dp_unit not in (None, "image", PATIENT):
        raise ValueError(
            f"--dp_unit={config.dp_unit} is unknown. Use image or patient. To protect other groups, "
            "pass --dp_unit=patient and name their column with --group_column."
        )
    if config.dp_unit != PATIENT and config.dp_group_size != PrivacySettings.dp_group_size:
        raise ValueError("--dp_group_size applies only to patients. Add --dp_unit=patient.")
    colluders_of(config.dp_noise, config.dp_colluders, "--dp_")
    weights = {"data_variant": config.lambda_d, **dict(config.feature_losses())}
    names = [name for name, weight in weights.items() if weight]
    check_objective(names, config.sam_rho, config.measure_heterogeneity, config.logit_adjustment)
    if config.norm == "batch":
        raise ValueError(BATCH_NORM)
    if config.on_divergence == "rollback":
        raise ValueError(
            "--on_divergence=rollback cannot be used with --dp_epsilon, because repeated steps would "
            "exceed the privacy budget. Use --on_divergence=stop or skip."
        )
    if config.batch_devices > 1:
        raise ValueError(
            "--batch_devices cannot be used with --dp_epsilon, because each agent clips its whole "
            "batch on one device. Remove --batch_devices."
        )


def colluders_of(noise: str, colluders: int, prefix: str = "") -> int | None:
    """Returns `Mechanism.colluders` for two options, whose names begin with `prefix`."""
    if noise not in (FULL, SHARED):
        raise ValueError(f"{prefix}noise={noise} is unknown. Use {FULL} or {SHARED}.")
    if noise == FULL and colluders != PrivacySettings.dp_colluders:
        raise ValueError(
            f"{prefix}colluders has no effect on full noise, which holds against all other sites. "
            f"Remove it, or pass {prefix}noise={SHARED}."
        )
    return colluders if noise == SHARED else None


def check_centring(config: RunSettings) -> None:
    """Raises ValueError if a run cannot centre its features.

    This is not part of `check_settings`, because the commands for sites choose their defaults later.
    """
    if config.dp_centring and (requirement := unmet_centring_requirement(config)):
        raise ValueError(
            f"--dp_centring requires {requirement}. To train without centring, pass --dp_centring=0."
        )


def unmet_centring_requirement(config: RunSettings) -> str | None:
    """Returns a setting that private centring needs and a run lacks, or None."""
    # The centred gradient is mapped to the stored parameters, which only a linear update preserves.
    is_linear = (
        config.algorithm.startswith(("tree-all-reduce", "dsgd", "qg-dsgdm"))
        and config.hyperparameters().get("optimizer", "sgd") == "sgd"
    )
    requirements = {
        "--train=head": config.train == HEAD,
        "full batches (--dp_sample_rate=1)": config.dp_sample_rate == 1,
        f"--augment=none or {FLIP_TURN}": config.augment in ("none", FLIP_TURN),
        "tree-all-reduce with SGD, or an algorithm of the dsgd or qg-dsgdm family": is_linear,
        "--compression=none": config.compression == "none",
        "training without feature losses": not (config.lambda_m or config.feature_losses()),
    }
    return next((text for text, is_met in requirements.items() if not is_met), None)


def check_objective(
    loss_names: Iterable[str], sam_rho: float, measure: bool, logit_adjustment: float = 0.0
) -> None:
    """Raises ValueError unless the loss is a sum of terms that each depend on one example."""
    if logit_adjustment:
        raise ValueError(
            "Logit adjustment cannot be used with differential privacy, because every gradient would "
            "depend on the exact class frequencies. Remove --logit_adjustment."
        )
    if sam_rho:
        raise ValueError(
            "SAM cannot be used with differential privacy, because its ascent step uses the gradient "
            "of the whole batch without noise. Remove --sam_rho."
        )
    if measure:
        raise ValueError(
            "--measure_heterogeneity cannot be used with differential privacy, because it sends class "
            "sums of features without noise. Remove it."
        )
    for name in loss_names:
        if reason := _why_not_private(losses.get(name)):
            fix = "Remove it from --feature_loss."
            if name == "data_variant":
                fix = "Pass --lambda_d=0; the model-variant loss (--lambda_m) is supported."
            raise ValueError(
                f"The {name.replace('_', '-')} loss cannot be used with differential privacy, because "
                f"{reason}. {fix}"
            )


def _why_not_private(loss: losses.FeatureLoss) -> str | None:
    if SENT_NEEDS.intersection((*loss.needs, *(loss.apart or ()))):
        return "it sends class sums of features without noise"
    if loss.memory is not None:
        return "its memory carries examples over to later steps"
    if loss.name == "decorrelation":
        return "it combines the examples of a batch"
    return None
