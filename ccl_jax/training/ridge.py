"""A classifier to start fine-tuning from: the ridge solution, made of sums over agents.

An untrained one would change the pretrained layers below it at random in the first steps. That of Fed3R
(Fani et al., arXiv:2406.01116) needs no steps: it depends on the data of all agents by two matrices, to
which each adds its own. Penalty and scale are those with the least cross-entropy of samples that are
left out one by one, which are sums over agents, too.
"""

from collections.abc import Callable

import numpy as np

# Penalties in units of the largest eigenvalue, and factors from targets of 0 and 1 to logits.
PENALTIES, SCALES = 10.0 ** np.arange(-7, 0), 2.0 ** np.arange(0, 6)


def fit(
    features: np.ndarray,
    labels: np.ndarray,
    num_classes: int,
    total: Callable[[np.ndarray], np.ndarray] = lambda own: own,
) -> tuple[np.ndarray, np.ndarray]:
    """Returns kernel `[F, C]` and bias `[C]`, given the features `[n, F]` and their labels.

    If other owners have further samples, `total` adds their arrays to one of this owner.
    """
    from scipy.special import log_softmax  # Takes half a second, which other runs are spared.

    targets = np.eye(num_classes)[labels]
    number = total(np.array(len(labels)))
    mean = total(features.sum(axis=0, dtype=np.float64)) / number
    prior = total(targets.sum(axis=0)) / number
    x, y = features - mean, targets - prior

    # The covariance is symmetric, and `eigh` reads only its lower triangle.
    covariance, lower = np.zeros((len(mean), len(mean))), np.tril_indices(len(mean))
    covariance[lower] = total((x.T @ x)[lower])
    values, vectors = np.linalg.eigh(covariance)
    # The signs of eigenvectors may differ between owners, so the sum is in the original basis.
    correlation = vectors.T @ total(x.T @ y)
    x = x @ vectors
    weights = [correlation / (values + penalty)[:, None] for penalty in values[-1] * PENALTIES]

    losses = np.zeros((len(PENALTIES), len(SCALES)))
    for i, penalty in enumerate(values[-1] * PENALTIES):
        # What a sample adds to its own prediction: without it, the others give this one.
        leverage = (x**2 / (values + penalty)).sum(axis=1, keepdims=True) + 1 / number
        left_out = prior + (x @ weights[i] - leverage * y) / (1 - leverage)
        for j, factor in enumerate(SCALES):
            scores = log_softmax(factor * left_out, axis=1)
            losses[i, j] = -np.take_along_axis(scores, labels[:, None], axis=1).sum()

    best, scale = divmod(int(total(losses).argmin()), len(SCALES))
    kernel = SCALES[scale] * vectors @ weights[best]
    return kernel.astype(np.float32), (SCALES[scale] * prior - mean @ kernel).astype(np.float32)


def message_bytes(features: int, num_classes: int) -> int:
    """Bytes of what an agent adds: two matrices, one of them symmetric, two means, and the losses."""
    numbers = features * (features + 1) // 2 + (features + 1) * (num_classes + 1)
    return 4 * (numbers + len(PENALTIES) * len(SCALES))
