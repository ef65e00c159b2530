"""The settings of a run's method and training, as its user writes them."""

import dataclasses
from collections.abc import Iterable
from fractions import Fraction
from typing import Any

from ccl_jax import algorithms, losses, models
from ccl_jax._core import ranges
from ccl_jax._core.settings import AUTO, METHOD, TRAINING, in_group, listed, literal
from ccl_jax.data import augment
from ccl_jax.models import finetuning
from ccl_jax.training import schedules
from ccl_jax.training.objective import LAMBDAS

of_method, of_training = in_group(METHOD), in_group(TRAINING)

# Hyper-parameters with flags of their own.
_FLAGS = ("momentum", "weight_decay", "gossip_rate")


@dataclasses.dataclass(frozen=True)
class TrainingSettings:
    """The method, the network that agents train, and for how long."""

    algorithm: str = of_method(
        "qg-dsgdm-n",
        "method, for example dsgdm-n, relaysgd, tree-all-reduce or isolated; "
        "`python -m experiments.methods` describes all",
    )
    momentum: float | None = of_method(
        None, "momentum beta; default: the method's own", ranges.OPTIONS["momentum"]
    )
    weight_decay: float | None = of_method(
        None, "weight decay; default: the method's own", ranges.OPTIONS["weight_decay"]
    )
    gossip_rate: str | float | None = of_method(
        None,
        "gossip rate gamma in (0, 1], or ars:START:GROWTH; default: the method's own, or less if "
        "that would diverge on the graph or with the compression",
        ranges.RATE,
    )
    hparam: tuple[str, ...] = of_method(
        (), "a hyperparameter that has no flag, as NAME=VALUE; repeatable"
    )
    feature_loss: tuple[str, ...] = of_method(
        (),
        (
            "additional feature loss, NAME:WEIGHT[:OPTION=VALUE], for example moon:1:temperature=0.2; "
            "repeatable. Names: "
        )
        + listed(name for name in losses.REGISTRY if name not in LAMBDAS),
    )
    lambda_warmup_epochs: int = of_method(
        0,
        "linear warm-up of the weights of feature losses, in epochs",
        ranges.at_least(0),
    )

    model: str = of_training(
        "digits-cnn",
        f"model: {listed(models.MODELS)}; pretrained hub:NAME; or FILE.py:NAME. With "
        "--task=tabular: linear, which reports odds or hazard ratios",
    )
    train: str = of_training("all", f"trainable part of a pretrained model: {finetuning.TRAINED}")
    init_from: str | None = of_training(
        None,
        "start from the model of an earlier run: its run directory or its npz export; for text, "
        "also the folder of a peft adapter",
        keyword_only=True,
    )
    norm: str | None = of_training(
        None, f"normalisation: {listed(models.NORMS)}; default: the model's own"
    )
    dtype: str = of_training(
        "float32",
        "compute type: float32 or bfloat16; parameters and losses are float32",
        ranges.one_of(("float32", "bfloat16")),
    )
    precision: str = of_training(
        "default",
        "precision of float32 products on accelerators: default (TF32 or bfloat16) or highest",
        ranges.one_of(("default", "highest")),
    )
    gossip_batch_stats: bool = of_training(
        False,
        "average batch-norm statistics with neighbours",
    )
    final_merge: bool = of_training(
        False, "replace all models by their average at the end (all-reduce)"
    )
    personalize: bool = of_training(
        False,
        "after training, adapt each agent's model to its own data, without communication; with "
        "--resume, it also adds personal models to a finished run",
        may_differ=True,
        keyword_only=True,
    )
    merge_at: int | None = of_training(
        None,
        "epoch from which agents take global averages (all-reduce) instead of gossip",
    )
    lr: float = of_training(0.1, "learning rate; with a schedule, its peak", ranges.POSITIVE)
    schedule: str = of_training(
        "step",
        f"learning-rate schedule: {listed(schedules.SCHEDULES)}; step divides by 10 at 50% and 75%, "
        "late-decay falls linearly to 0 in the second half",
    )
    warmup_epochs: int = of_training(
        0, "linear warm-up of the learning rate, in epochs", ranges.at_least(0)
    )
    batch_size: int = of_training(
        32,
        "samples per step of the largest agent; smaller agents take proportionally fewer. 0 (the "
        "default for your own data) uses 32, or fewer for a small dataset",
        ranges.at_least(0),
    )
    epochs: int = of_training(200, "number of epochs", ranges.at_least(1))
    augment: str = of_training("none", f"augmentation: {listed(augment.NAMES)}")
    seed: int = of_training(0, "random seed", ranges.SEED)
    seeds: int = of_training(
        1,
        "number of runs, with seeds SEED, SEED + 1 ..., each in WORKDIR/seed-N",
        ranges.between(1, 1000),
        may_differ=True,
    )
    chunk_steps: int = of_training(
        0,
        (
            "training steps per compiled call; 0 chooses up to 50, or 1 for streamed data and for "
            "large models on CPUs"
        ),
        ranges.at_least(0),
        may_differ=True,
    )
    compile_cache: str | None = of_training(
        AUTO,
        "directory of compiled programs, or gs://; auto: JAX's own or ~/.cache/ccl_jax; none: no cache",
        may_differ=True,
    )
    class_weights: str | None = of_method(
        None,
        "weights of the classes in the cross-entropy: balanced (inverse class frequencies), or a list "
        "such as defective:3,cracked:2; default: equal weights",
    )

    def hyperparameters(self, epoch_steps: int | Fraction = 1) -> dict[str, Any]:
        """Those of the method that were given, and the steps of the run, where its schedules need them.

        Args:
          epoch_steps: Steps of an epoch; under a time budget, their mean.

        Raises:
          ValueError: An `hparam` is not NAME=VALUE, or is given twice.
        """
        given = {name: getattr(self, name) for name in _FLAGS if getattr(self, name) is not None}
        if isinstance(self.gossip_rate, str):
            given["gossip_rate"] = schedules.gossip_rate(self.gossip_rate, round(epoch_steps))
        given |= _hparams(self.hparam)
        peak = given.get("adam_learning_rate")
        if isinstance(peak, (int, float)) and peak > 0 and self.schedule in schedules.SCHEDULES:
            steps = int(epoch_steps * self.epochs), int(epoch_steps * self.warmup_epochs)
            given["adam_learning_rate"] = schedules.make(self.schedule, peak, *steps)
        method = algorithms.base.find(self.algorithm)
        if method and "schedule_steps" in method.hyperparameters:
            given.setdefault("schedule_steps", int(epoch_steps * self.epochs))
        return given

    def feature_losses(self) -> tuple[tuple[str, float], ...]:
        """Names and weights of `feature_loss`; a ValueError where one is not of its form."""
        return tuple(_feature_loss(text)[:2] for text in self.feature_loss)

    def loss_options(self) -> dict[str, dict[str, Any]]:
        """Options of feature losses that were given, by the name of the loss."""
        return {name: given for name, _, given in map(_feature_loss, self.feature_loss) if given}


def _hparams(texts: Iterable[str]) -> dict[str, Any]:
    """Reads hyper-parameters, NAME=VALUE each.

    Raises:
      ValueError: One is not of this form, has a flag of its own, or is given twice.
    """
    found: dict[str, Any] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not equals or not name:
            raise ValueError(
                f"hparam {text!r} is not of the form NAME=VALUE, such as ema_factor=0.1"
            )
        if name in _FLAGS:
            raise ValueError(f"hparam {text!r}: {name} has a flag of its own; write --{text}")
        if name in found:
            raise ValueError(f"hparam {text!r}: {name} is given twice. Set it only once.")
        found[name] = literal(value)
    return found


def _feature_loss(text: str) -> tuple[str, float, dict[str, Any]]:
    """Reads a feature loss, NAME:WEIGHT or with options of it NAME:WEIGHT:OPTION=VALUE.

    Raises:
      ValueError: It is not of this form, there is no such loss or option, or a number is out of range.
    """
    name, *rest = text.split(":")
    entry = losses.get(name)
    example = "moon:1:temperature=0.2" if len(rest) > 1 else "prototype:0.1"
    form = "NAME:WEIGHT:OPTION=VALUE" if len(rest) > 1 else "NAME:WEIGHT"
    wrong = ValueError(f"feature_loss {text!r} is not of the form {form}, such as {example}")
    try:
        weight = float("".join(rest[:1]))
    except ValueError:
        raise wrong from None
    ranges.check_range(f"the weight of feature loss {name}", weight, ranges.NOT_NEGATIVE)
    options: dict[str, Any] = {}
    for option, equals, value in (part.partition("=") for part in rest[1:]):
        if not equals or option in options:
            raise wrong
        options[option] = literal(value)
    entry.check_options(options)
    return name, weight, options
