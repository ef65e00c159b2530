"""The same training step as a plain PyTorch loop over agents, to compare speed with.

One process holds all agents. A step is QG-DSGDm-N (displacement form) with the cross-feature
contrastive loss, as in `ccl_jax`: mix; cross-features of the models before mixing, without gradient;
loss and gradient at the mixed point; local step. Models are functions of a dictionary of parameters
by the names of the published code (`ccl_jax.models.convert`). What is cheaper in a loop is done so:
a model visits its listeners' batches at once, gossip is one matrix product over flat parameters;
EvoNorm's x * clamp(x / 6 + 1/2, 0, 1) is PyTorch's fused hardswish, and its variance is spelled out,
as `torch.var` is slower on a CPU. The loop runs in several forms, FORMS; which one is fastest depends on
the model and the machine. With --dtype=bfloat16, the model runs under `torch.autocast`.

Importing this module requires PyTorch: `pip install torch`.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from ccl_jax.models.convert import from_torch_weights, to_torch
from ccl_jax.models.mobilenet import GROUPS
from experiments._support.workload import CLASSES, Program

Params = Mapping[str, Tensor]
Model = Callable[[Params, Tensor], tuple[Tensor, Tensor]]

# Neighbours' features of an agent's batch; class sums and counts of its model's features of theirs.
Cross = tuple[list[Tensor], Tensor, Tensor]


class Form(NamedTuple):
    """A way to run the loop.

    Attributes:
      channels_last: Memory format of the images, and so of what is computed from them.
      compiled: Whether `torch.compile` compiles what is done for one agent.
    """

    channels_last: bool = False
    compiled: bool = False


FORMS: Mapping[str, Form] = {
    "eager": Form(),
    "channels-last": Form(channels_last=True),
    "compiled": Form(compiled=True),
    "compiled channels-last": Form(channels_last=True, compiled=True),
}


def evonorm(x: Tensor, p: Params, name: str) -> Tensor:
    """EvoNorm-S0, eight groups: [batch, C, H, W] -> the same."""
    channels, dtype = x.shape[1], x.dtype
    x = x.float()  # Like ours, the layer computes in float32.
    groups = math.gcd(8, channels)
    # Moments of channels, then of groups: one pass over x that the compiler fuses, and no copy of x in
    # channels-last, where a group is not contiguous.
    of_groups = lambda moment: moment.unflatten(1, (groups, -1)).mean(dim=2)
    mean, square = of_groups(x.mean(dim=(2, 3))), of_groups(x.square().mean(dim=(2, 3)))
    std = (square - mean.square() + 1e-5).sqrt().repeat_interleave(channels // groups, dim=1)
    y = F.hardswish(x) * (p[f"{name}.weight"] / std[:, :, None, None]) + p[f"{name}.bias"]
    return y.to(dtype)


def lenet5(p: Params, x: Tensor) -> tuple[Tensor, Tensor]:
    """LeNet-5: [batch, C, H, W] -> features, logits."""
    for name, padding in (("conv1", 2), ("conv2", 0)):
        x = F.conv2d(x, p[f"{name}.weight"], p[f"{name}.bias"], padding=padding)
        x = F.max_pool2d(F.relu(x), 2)
    x = x.flatten(1)
    for name in ("fc1", "fc2"):
        x = F.relu(F.linear(x, p[f"{name}.weight"], p[f"{name}.bias"]))
    return x, F.linear(x, p["fc3.weight"], p["fc3.bias"])


def cifar_resnet(depth: int) -> Model:
    """The CIFAR ResNet of depth 6n + 2 with EvoNorm."""

    def model(p: Params, x: Tensor) -> tuple[Tensor, Tensor]:
        x = evonorm(F.conv2d(x, p["conv1.weight"], padding=1), p, "bn1")
        for stage in (1, 2, 3):
            for i in range((depth - 2) // 6):
                name, stride = f"layer{stage}.{i}", 2 if stage > 1 and i == 0 else 1
                y = F.conv2d(x, p[f"{name}.conv1.weight"], stride=stride, padding=1)
                y = F.conv2d(evonorm(y, p, f"{name}.bn1"), p[f"{name}.conv2.weight"], padding=1)
                y = evonorm(y, p, f"{name}.bn2")
                if stride > 1:
                    x = F.conv2d(x, p[f"{name}.downsample.0.weight"], stride=stride)
                    x = evonorm(x, p, f"{name}.downsample.1")
                x = x + y
        x = x.mean(dim=(2, 3))
        return x, F.linear(x, p["fc.weight"], p["fc.bias"])

    return model


def mobilenetv2(p: Params, x: Tensor) -> tuple[Tensor, Tensor]:
    """MobileNet-V2 for 32x32 images with EvoNorm."""
    x = evonorm(F.conv2d(x, p["conv1.weight"], padding=1), p, "bn1")
    strides = [stride if i == 0 else 1 for _, _, number, stride in GROUPS for i in range(number)]
    for i, stride in enumerate(strides):
        name = f"layers.{i}"
        y = evonorm(F.conv2d(x, p[f"{name}.conv1.weight"]), p, f"{name}.bn1")
        kernel = p[f"{name}.conv2.weight"]
        y = F.conv2d(y, kernel, stride=stride, padding=1, groups=len(kernel))
        y = F.conv2d(evonorm(y, p, f"{name}.bn2"), p[f"{name}.conv3.weight"])
        y = evonorm(y, p, f"{name}.bn3")
        if f"{name}.shortcut.0.weight" in p:
            x = F.conv2d(x, p[f"{name}.shortcut.0.weight"])
            x = evonorm(x, p, f"{name}.shortcut.1")
        x = y if stride > 1 else x + y
    x = evonorm(F.conv2d(x, p["conv2.weight"]), p, "bn2").mean(dim=(2, 3))
    return x, F.linear(x, p["linear.weight"], p["linear.bias"])


MODELS: Mapping[str, Model] = {
    "lenet5": lenet5,
    "resnet8": cifar_resnet(8),
    "resnet20": cifar_resnet(20),
    "mobilenetv2": mobilenetv2,
}


class Loop:
    """All agents, their parameters and momenta, on the batch of our program.

    Args:
      program: Ours; its method is on quasi-global momentum.
      start: The agents' parameters in our layout.
      form: Key of FORMS.
    """

    momentum, weight_decay = 0.9, 1e-4  # Of Nesterov's form; as ours by default.

    def __init__(self, program: Program, start: dict, form: str = "eager") -> None:
        self._config, topology = program.prepared.config, program.prepared.network.topology
        self._model = MODELS[self._config.model]
        arrays = to_torch(self._config.model, start, leading=1)
        self._shapes = {name: x.shape[1:] for name, x in arrays.items()}
        flat = [np.reshape(x, (len(x), -1)) for x in arrays.values()]
        self._params = torch.from_numpy(np.concatenate(flat, axis=1))
        self._momenta = torch.zeros_like(self._params)
        self._weights = torch.from_numpy(np.asarray(topology.weights[0], np.float32))
        rows = zip(topology.neighbors[0], topology.mask[0], strict=True)
        self._neighbors = [row[mask].tolist() for row, mask in rows]
        # Ours are [agents, batch, H, W, C], which PyTorch calls channels-last.
        self._images = torch.from_numpy(np.array(program.batch.inputs)).movedim(-1, 2)
        if not FORMS[form].channels_last:
            self._images = self._images.contiguous()
        self._labels = torch.from_numpy(np.array(program.batch.labels, np.int64))
        self._loss, self._features = self._agent_loss, self._agent_features
        if FORMS[form].compiled:
            # Fixed shapes give the fastest code; loops side by side would otherwise share dynamic ones.
            build = functools.partial(torch.compile, dynamic=False)
            self._loss, self._features = build(self._loss), build(self._features)

    def run(self, steps: int) -> Tensor:
        """Takes steps; returns the agents' losses in the last."""
        for _ in range(steps):
            mixed = self._weights @ self._params
            self._momenta -= (mixed - self._params) / self._config.lr
            cross: Sequence[Cross | None] = [None] * len(mixed)
            if self._config.lambda_m > 0 or self._config.lambda_d > 0:
                with torch.no_grad():
                    cross = self._cross_features()
            found = map(self._gradient, mixed, self._images, self._labels, cross)
            losses, grads = map(torch.stack, zip(*found, strict=True))
            grads.add_(mixed, alpha=self.weight_decay)
            self._momenta.mul_(self.momentum).add_(grads)
            self._params = mixed - self._config.lr * grads.add_(self._momenta, alpha=self.momentum)
        return losses

    def parameters(self) -> dict:
        """The agents' parameters as they are now, in our layout."""
        arrays = {name: x.numpy().copy() for name, x in self._named(self._params).items()}
        return from_torch_weights(self._config.model, arrays, leading=1)

    def _named(self, flat: Tensor) -> dict[str, Tensor]:
        """Parameters by name, of one agent or all."""
        parts = flat.split([math.prod(shape) for shape in self._shapes.values()], dim=-1)
        named = zip(self._shapes.items(), parts, strict=True)
        return {name: part.reshape(*flat.shape[:-1], *shape) for (name, shape), part in named}

    def _cross_features(self) -> list[Cross]:
        """For each agent: its neighbours' features of its batch, and what they return to it."""
        z, returned = {}, []
        for j, params in enumerate(self._params):
            visited = [i for i, neighbors in enumerate(self._neighbors) if j in neighbors]
            # Unlike an index, `cat` keeps the memory format.
            features = self._features(params, torch.cat([self._images[i] for i in visited]))
            parts = features.chunk(len(visited))
            z |= {(i, j): part for i, part in zip(visited, parts, strict=True)}
            member = _member(self._labels[visited].flatten())
            returned.append((member.T @ features, member.sum(dim=0)))
        return [
            ([z[i, j] for j in neighbors], *returned[i])
            for i, neighbors in enumerate(self._neighbors)
        ]

    def _forward(self, flat: Tensor, images: Tensor) -> tuple[Tensor, Tensor]:
        with torch.autocast("cpu", torch.bfloat16, enabled=self._config.dtype == "bfloat16"):
            features, logits = self._model(self._named(flat), images)
        return features.float(), logits.float()

    def _agent_features(self, flat: Tensor, images: Tensor) -> Tensor:
        return self._forward(flat, images)[0]

    def _agent_loss(
        self, flat: Tensor, images: Tensor, labels: Tensor, cross: Cross | None
    ) -> Tensor:
        features, logits = self._forward(flat, images)
        loss = F.cross_entropy(logits, labels)
        if cross is not None:
            received, sums, counts = cross
            member = _member(labels)
            counts = (member.sum(dim=0) + counts).clamp(min=1)
            target = ((member.T @ features.detach() + sums) / counts[:, None])[labels]
            model_variant = sum(F.mse_loss(features, z) for z in received)
            loss = loss + self._config.lambda_m * model_variant
            loss = loss + self._config.lambda_d * F.mse_loss(features, target)
        return loss

    def _gradient(self, flat: Tensor, *batch: Any) -> tuple[Tensor, Tensor]:
        flat = flat.detach().requires_grad_()
        loss = self._loss(flat, *batch)
        return loss.detach(), torch.autograd.grad(loss, flat)[0]


def _member(labels: Tensor) -> Tensor:
    return F.one_hot(labels, CLASSES).float()
