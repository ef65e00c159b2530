"""Times private steps of LeNet-5 in Opacus. It runs as a script, in a Python that may lack JAX.

Each input line is `MODE BATCH_SIZE STEPS`, and the answer is the processor time per step in seconds.
"""

import functools
import sys
import time
import warnings
from collections.abc import Callable

import opacus
import torch
from torch import nn


@functools.cache
def make_step(mode: str, batch_size: int) -> Callable[[], None]:
    """Returns a function that takes one private step on a fixed batch."""
    model = nn.Sequential(
        *(nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
    )
    images, labels = torch.randn(batch_size, 1, 28, 28), torch.randint(10, (batch_size,))
    dataset = torch.utils.data.TensorDataset(images, labels)
    criterion = nn.CrossEntropyLoss()
    model, optimizer, *rest = opacus.PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9),
        criterion=criterion,
        data_loader=torch.utils.data.DataLoader(dataset, batch_size=batch_size),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        poisson_sampling=False,
        grad_sample_mode=mode,
    )
    if mode == "ghost":
        criterion = rest[0]

    def step() -> None:
        optimizer.zero_grad(set_to_none=True)
        criterion(model(images), labels).backward()
        optimizer.step()

    return step


def serve() -> None:
    """Prints the versions, and then answers requests until the input ends."""
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    print(f"Opacus {opacus.__version__}, PyTorch {torch.__version__}", flush=True)
    for line in sys.stdin:
        mode, batch_size, steps = line.split()
        step = make_step(mode, int(batch_size))
        step()
        start = time.process_time()
        for _ in range(int(steps)):
            step()
        print((time.process_time() - start) / int(steps), flush=True)


if __name__ == "__main__":
    serve()
