"""CCL with quasi-global momentum in plain JAX (Aketi & Roy, WACV 2024, arXiv:2310.15890).

    python examples/ccl_from_scratch.py
    JAX_NUM_CPU_DEVICES=4 python examples/ccl_from_scratch.py

The symbols and the five steps are those of docs/method.md. ccl_jax only partitions the data.
"""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import ccl_jax

Params = dict[str, Array]

N, C, F = 8, 10, 64  # The numbers of agents, classes and features.
LAMBDA_M, LAMBDA_D = 0.1, 0.1  # The weights of the two CCL losses.
BETA, GAMMA, WEIGHT_DECAY = 0.9, 1.0, 1e-4  # BETA is the momentum, and GAMMA the gossip rate.
STEPS, BATCH_SIZE = 300, 32

# A ring. In the mixing matrix W, each agent gives the weight 1/3 to itself and to each neighbour.
# On another graph, such as a torus, this momentum can diverge. In that case, set GAMMA = 0.5.
NEIGHBORS = np.array([[(i - 1) % N, (i + 1) % N] for i in range(N)])
W = (np.eye(N) + np.eye(N)[NEIGHBORS].sum(axis=1)) / 3


def phi(x: Params, images: Array) -> Array:
    """Returns the features [batch, F] of one model, which are the input of its last layer."""
    return jnp.tanh(images @ x["hidden"])


def loss(x: Params, images: Array, y: Array, z: Array, sums: Array, counts: Array) -> Array:
    """Returns the loss of one agent, given its cross-features and its neighbours' class sums."""
    features = phi(x, images)
    one_hot = jax.nn.one_hot(y, C)
    cross_entropy = -(one_hot * jax.nn.log_softmax(features @ x["head"])).sum(axis=1).mean()

    # Model-variant loss: match the features z [neighbours, batch, F] of the neighbours' models.
    l_mv = ((features[None] - z) ** 2).mean(axis=(1, 2)).sum()

    # Data-variant loss: match the class means z_bar [C, F] over the own and the neighbours' data.
    z_bar = (one_hot.T @ features + sums) / jnp.maximum(one_hot.sum(axis=0) + counts, 1)[:, None]
    l_dv = ((features - jax.lax.stop_gradient(z_bar)[y]) ** 2).mean()

    return cross_entropy + LAMBDA_M * l_mv + LAMBDA_D * l_dv


@functools.partial(jax.pmap, axis_name="devices", in_axes=(0, 0, 0, 0, None, None))
def step(
    x: Params, m: Params, images: Array, y: Array, eta: float, previous_eta: float
) -> tuple[Params, Params]:
    """Updates the parameters x and the momenta m. The first axis indexes this device's agents."""
    agents = jax.lax.axis_index("devices") * len(y) + jnp.arange(len(y))
    neighbors = jnp.asarray(NEIGHBORS)[agents]

    # 1. Exchange and mix the models. For simplicity, every device receives all N models.
    all_x = jax.lax.all_gather(x, "devices", tiled=True)
    weights = jnp.asarray(GAMMA * (W - np.eye(N)))[agents]
    r = {k: jnp.einsum("ij,j...->i...", weights, all_x[k], precision="highest") for k in x}
    x_mixed = {k: x[k] + r[k] for k in x}

    # 2. Quasi-global momentum: treat the displacement r as a part of the previous gradient step.
    m = {k: m[k] - r[k] / previous_eta for k in x}

    # 3. Cross-features: z[i, j] comes from the unmixed model of neighbour j and the batch of agent i.
    received = {k: all_x[k][neighbors] for k in x}
    z = jax.vmap(jax.vmap(phi, in_axes=(0, None)))(received, images)

    # Each agent returns the class sums of z[i, j] and its class counts to j, which adds them up.
    one_hot = jax.nn.one_hot(y, C)
    sums = jnp.zeros((N, C, F)).at[neighbors].add(jnp.einsum("ibc,ijbf->ijcf", one_hot, z))
    counts = jnp.zeros((N, C)).at[neighbors].add(one_hot.sum(axis=1, keepdims=True))
    sums, counts = jax.lax.psum((sums, counts), "devices")

    # 4. Compute each agent's gradient at its mixed model, and add weight decay.
    gradient = jax.vmap(jax.grad(loss))(x_mixed, images, y, z, sums[agents], counts[agents])
    u = {k: gradient[k] + WEIGHT_DECAY * x_mixed[k] for k in x}

    # 5. Apply Nesterov momentum.
    m = {k: BETA * m[k] + u[k] for k in x}
    x = {k: x_mixed[k] - eta * (u[k] + BETA * m[k]) for k in x}
    return x, m


def init(params: Params, devices: int) -> tuple[Params, Params]:
    """Stacks N copies of a model as [devices, N / devices, ...], and returns them with momenta."""
    x = {k: jnp.broadcast_to(p, (devices, N // devices, *p.shape)) for k, p in params.items()}
    return x, jax.tree.map(jnp.zeros_like, x)


def main() -> None:
    pixels, labels = load_digits(return_X_y=True)
    images, test_images, y, test_y = train_test_split(pixels / 16, labels, random_state=0)
    # Each agent holds only a few of the ten classes.
    partition = ccl_jax.data.partition.make("dirichlet", y, agents=N, alpha=0.1, seed=0)

    devices = math.gcd(N, jax.local_device_count())
    hidden = jax.nn.initializers.lecun_normal()(jax.random.key(0), (images.shape[1], F))
    x, m = init({"hidden": hidden, "head": jnp.zeros((F, C))}, devices)

    rng = np.random.default_rng(0)
    # The learning rate is divided by 10 after 50% and again after 75% of the steps.
    eta = np.repeat([0.1, 0.1, 0.01, 0.001], STEPS // 4)
    for t in range(len(eta)):
        batch = np.stack([rng.choice(shard, BATCH_SIZE) for shard in partition.indices])
        batch = batch.reshape(devices, N // devices, BATCH_SIZE)
        x, m = step(x, m, images[batch], y[batch], eta[t], eta[max(t - 1, 0)])
        jax.block_until_ready(x)  # Queued steps can deadlock on virtual CPU devices.

    consensus = {k: x[k].mean(axis=(0, 1)) for k in x}
    predictions = (phi(consensus, test_images) @ consensus["head"]).argmax(axis=1)
    print(f"Test accuracy of the consensus model: {(predictions == test_y).mean():.0%}")


if __name__ == "__main__":
    main()
