"""The architectures of `_flax` in PyTorch, and a step of decentralized SGD on a ring."""

import functools
from collections.abc import Callable

import numpy as np
import torch
from torch import nn

from experiments.benchmark.own_models._flax import (
    BLOCKS,
    CLASSES,
    FEATURES,
    HEADS,
    PIXELS,
    VOCABULARY,
)

Params = dict[str, torch.Tensor]


class Apply(nn.Module):
    """A function as a layer."""

    def __init__(self, function: Callable[..., torch.Tensor]) -> None:
        super().__init__()
        self.forward = function


def layers_of(name: str, width: int) -> list[nn.Module]:
    """Returns the layers of one of the architectures."""
    if name == "convolutional":
        # A permuted view of the images is in PyTorch's channels-last format.
        layers: list[nn.Module] = [Apply(lambda images: images.movedim(-1, 1))]
        for inputs, outputs in ((3, width), (width, 2 * width)):
            layers += [nn.Conv2d(inputs, outputs, 3, padding="same"), nn.ReLU(), nn.MaxPool2d(2)]
        return [*layers, nn.Flatten(), nn.Linear((PIXELS // 4) ** 2 * 2 * width, CLASSES)]
    if name == "perceptron":
        layers = [nn.Linear(FEATURES, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
    elif name == "transformer":
        block = functools.partial(nn.TransformerEncoderLayer, batch_first=True, norm_first=True)
        blocks = [block(width, HEADS, 4 * width, dropout=0.0) for _ in range(BLOCKS)]
        layers = [nn.Embedding(VOCABULARY, width), *blocks, Apply(lambda x: x.mean(dim=1))]
    else:
        lstm = nn.LSTM(width, width, batch_first=True)
        layers = [nn.Embedding(VOCABULARY, width), lstm, Apply(lambda result: result[0][:, -1])]
    return [*layers, nn.Linear(width, CLASSES)]


def _gossip(stacked: torch.Tensor) -> torch.Tensor:
    """Averages each agent with its two neighbours, with as few copies as possible."""
    total = stacked.roll(1, 0).add_(stacked)
    total[:-1] += stacked[1:]
    total[-1] += stacked[0]
    return total.div_(3)


def steps(
    model: nn.Module, inputs: np.ndarray, labels: np.ndarray, learning_rate: float
) -> dict[str, Callable[[int], None]]:
    """Returns `run(steps)` for a loop over the agents, and for an eager and a compiled `vmap`.

    A recurrent model has only the loop, because PyTorch cannot vmap it.
    """
    agents = len(inputs)
    x, y = torch.from_numpy(inputs), torch.from_numpy(labels).long()
    initial = {key: torch.stack([p.detach()] * agents) for key, p in model.named_parameters()}

    def loss(params: Params, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(torch.func.functional_call(model, params, x), y)

    def update_in_turn(stacked: Params) -> None:
        for agent in range(agents):
            own = {key: p[agent].detach().requires_grad_() for key, p in stacked.items()}
            gradients = torch.autograd.grad(loss(own, x[agent], y[agent]), list(own.values()))
            for p, gradient in zip(own.values(), gradients, strict=True):
                p.data.add_(gradient, alpha=-learning_rate)

    def update_at_once(stacked: Params) -> None:
        gradients = torch.func.vmap(torch.func.grad(loss))(stacked, x, y)
        for key, p in stacked.items():
            p.add_(gradients[key], alpha=-learning_rate)

    def run(update: Callable[[Params], None], count: int) -> None:
        for _ in range(count):
            update({key: _gossip(p) for key, p in initial.items()})

    @torch.compile(dynamic=False)
    def compiled_step(stacked: Params) -> Params:
        mixed = {key: (p + p.roll(1, 0) + p.roll(-1, 0)) / 3 for key, p in stacked.items()}
        gradients = torch.func.vmap(torch.func.grad(loss))(mixed, x, y)
        return {key: p - learning_rate * gradients[key] for key, p in mixed.items()}

    def run_compiled(count: int) -> None:
        for _ in range(count):
            compiled_step(initial)

    forms: dict[str, Callable[[int], None]] = {"loop": functools.partial(run, update_in_turn)}
    if any(isinstance(layer, nn.RNNBase) for layer in model.modules()):
        return forms
    torch.compiler.reset()  # PyTorch compiles a function for only a few models.
    return forms | {"vmap": functools.partial(run, update_at_once), "compiled": run_compiled}
