# @title Install ccl_jax
import importlib.metadata
import importlib.util
import os
import re
import shlex
import sys
import tempfile

# @markdown Enter a git URL of the project, or upload a wheel and enter its file name.
SOURCE = ""  # @param {type:"string"}

# The versions that this session has imported. They are remembered if the cell runs again.
imported_versions = globals().get("imported_versions", {})

if importlib.util.find_spec("ccl_jax") is None:
    source = re.sub(r"^(\w+@[\w.-]+):", r"ssh://\1/", SOURCE.strip())  # The short form of SSH URLs.
    if "://" in source:
        source = source if source.startswith("git+") or source.endswith(".whl") else f"git+{source}"
    elif os.path.exists(source):
        source = os.path.abspath(source)
    else:
        raise ValueError(
            f"ccl_jax is not installed, and SOURCE={SOURCE!r} is neither a URL nor a file. Set SOURCE "
            "to a git URL of the project, or upload a wheel and enter its file name. To build a wheel, "
            "run `pip wheel --no-deps .` in a checkout."
        )
    # If pip has to upgrade JAX, these extras keep its support for the accelerator.
    plugins = {"tpu": "libtpu", "cuda13": "jax_cuda13_plugin", "cuda12": "jax_cuda12_plugin"}
    extras = ",".join(name for name, module in plugins.items() if importlib.util.find_spec(module))
    for module, distributions in importlib.metadata.packages_distributions().items():
        if module in sys.modules:
            for name in filter(None, distributions):
                imported_versions.setdefault(name, importlib.metadata.version(name))
    # The first attempt keeps all imported packages, so that the session can continue.
    for pinned in (imported_versions, {}):
        with tempfile.NamedTemporaryFile("w", suffix=".txt") as constraints:
            print(*map("==".join, pinned.items()), sep="\n", file=constraints, flush=True)
            arguments = shlex.join([source, f"jax[{extras}]", "--constraint", constraints.name])
            %pip install {arguments}
        importlib.invalidate_caches()
        if importlib.util.find_spec("ccl_jax") is not None:
            break
    else:
        raise RuntimeError(
            f"pip could not install {source}. See its message above, and check SOURCE."
        )

replaced = [x for x, old in imported_versions.items() if importlib.metadata.version(x) != old]
if replaced:
    raise RuntimeError(
        f"pip has upgraded {', '.join(replaced)}, which this session had already imported. Restart the "
        "session (Runtime > Restart session), and then run all cells."
    )

# %%
SEED = 0
AGENTS, ALPHA, EPOCHS, BATCH_SIZE, LR = 8, 0.1, 60, 32, 0.1
CCL = {"lambda_m": 0.1, "lambda_d": 0.1}
METHODS = {
    "DSGDm-N": {"algorithm": "dsgdm-n"},
    "QG-DSGDm-N": {"algorithm": "qg-dsgdm-n"},
    "CCL + QG-DSGDm-N": {"algorithm": "qg-dsgdm-n", **CCL},
    "mixed-momentum": {"algorithm": "mixed-momentum"},
    "CCL + mixed-momentum": {"algorithm": "mixed-momentum", **CCL},
}

# %%
import functools
import math

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax
from IPython.display import Image

import ccl_jax
from ccl_jax import algorithms, graphs, plots
from ccl_jax.network import Network

# GPUs and TPUs round more by default, which would show in the comparisons below.
jax.config.update("jax_default_matmul_precision", "highest")

# %%
@algorithms.register(
    "mixed-momentum",
    summary="heavy ball whose momentum is also mixed",
    reference="this notebook",
    capabilities=algorithms.Capabilities(),
)
def mixed_momentum(
    *, momentum: float = 0.9, weight_decay: float = 1e-4, gossip_rate: float = 1.0
) -> algorithms.Algorithm:
    def init(params, comm):
        return jax.tree.map(jnp.zeros_like, params)  # The state is the momentum m.

    def communicate(params, m, comm, lr):
        models = comm.send("params", params)
        mixed, _ = comm.approach(models, gossip_rate)
        m, _ = comm.approach(comm.send("momentum", m), gossip_rate)
        return mixed, m, models

    def update(grads, mixed, m, comm, lr):
        u = jax.tree.map(lambda g, x: g + weight_decay * x, grads, mixed)
        m = jax.tree.map(lambda m, u: momentum * m + u, m, u)
        return jax.tree.map(lambda x, m: x - lr * m, mixed, m), m

    return algorithms.Algorithm(init, communicate, update)

# %%
def on_quadratics(method, topology, a, c, steps, eta=0.05, **hyper):
    """Runs a method; points where gradients were taken `[steps, agents, size]`, state, traffic."""
    algorithm, network = algorithms.create(method, **hyper), Network(topology)
    eta = jnp.float32(eta)

    @jax.jit
    def step(x, state, t):
        comm = network.round(t)
        gradient = lambda at, models: (jnp.einsum("ixy,iy->ix", a, at - c), at)
        new = algorithms.advance(algorithm, x, state, comm, eta, gradient)
        return new.params, new.state, new.aux, comm.traffic()

    x = jnp.zeros_like(c)
    state, path = algorithm.init(x, network.round(0)), []
    for t in range(steps):
        x, state, at, traffic = step(x, state, jnp.int32(t))
        path.append(at)
    return np.stack(path), state, traffic


rng = np.random.default_rng(SEED)
N, SIZE, BETA, ETA = 5, 3, 0.5, 0.05
root = rng.normal(size=(N, SIZE, SIZE))
A = jnp.asarray(root @ root.transpose(0, 2, 1) / SIZE + 0.3 * np.eye(SIZE), jnp.float32)
C = jnp.asarray(rng.normal(size=(N, SIZE)), jnp.float32)
ring = graphs.make("ring", N)
run = functools.partial(on_quadratics, eta=ETA, momentum=BETA, weight_decay=0.0)

# %%
alone, _, _ = run("mixed-momentum", graphs.make("full", 1), A[:1], C[:1], 40)

sgd = optax.sgd(ETA, BETA)
x, memory, expected = jnp.zeros(SIZE), sgd.init(jnp.zeros(SIZE)), []
for _ in range(40):
    expected.append(x)
    move, memory = sgd.update(A[0] @ (x - C[0]), memory)
    x = optax.apply_updates(x, move)
one_agent_error = np.abs(alone[:, 0] - np.stack(expected)).max()
print(f"largest difference to optax.sgd: {one_agent_error:.1e}")

# %%
@jax.jit
def without_gradient(x):
    algorithm = algorithms.create("mixed-momentum", weight_decay=0.0)
    comm = Network(ring).round(0)
    gradient = lambda at, models: (jnp.zeros_like(at), ())
    return algorithms.advance(algorithm, x, algorithm.init(x, comm), comm, ETA, gradient).params


mean_error = np.abs(np.mean(without_gradient(C), axis=0) - np.mean(C, axis=0)).max()
print(f"the mean moved by {mean_error:.1e}")

# %%
before, _, _ = run("mixed-momentum", ring, A, C, 2)
after, _, _ = run("mixed-momentum", ring, A, C.at[0].add(1.0), 2)
informed = np.flatnonzero((before[-1] != after[-1]).any(axis=-1)).tolist()
print("agents that differ in the next step:", informed)

# %%
W, eye = ring.weights[0], np.eye(N)


def at_rest(momentum_gain):
    """Where gradients are taken at rest, Wx, if m = momentum_gain g: `[agents, size]`."""
    mix, gain = np.kron(W, np.eye(SIZE)), np.kron(momentum_gain, np.eye(SIZE))
    curvature = np.zeros_like(mix)
    for i in range(N):
        curvature[i * SIZE : (i + 1) * SIZE, i * SIZE : (i + 1) * SIZE] = A[i]
    left = np.eye(N * SIZE) - mix + ETA * gain @ curvature @ mix
    x = np.linalg.solve(left, ETA * gain @ curvature @ np.asarray(C).ravel())
    return (mix @ x).reshape(N, SIZE)


limits = {
    "dsgdm": at_rest(eye / (1 - BETA)),
    "mixed-momentum": at_rest(np.linalg.inv(eye - BETA * W)),
}
best = np.linalg.solve(A.sum(axis=0), np.einsum("ixy,iy->x", A, C))
figure, panel = plt.subplots(figsize=(6, 3.4), layout="constrained")
rest_error = {}
for (name, limit), color in zip(limits.items(), plots.COLORS, strict=False):
    path, _, _ = run(name, ring, A, C, 400)
    rest_error[name] = np.abs(path[-1] - limit).max()
    distance = lambda x: np.sqrt(np.square(x - best).sum(axis=(-2, -1)) / N)
    panel.plot(distance(path), color=color, label=name)
    panel.axhline(distance(limit), color=color, linestyle=":", linewidth=1)
    print(
        f"{name}: {rest_error[name]:.1e} from its fixed point, {distance(limit):.4f} from the optimum"
    )
panel.set(xlabel="rounds", ylabel="distance of the agents to the optimum", ylim=(0, None))
panel.set_title("dotted: where algebra says that they come to rest", fontsize=10)
panel.spines[["top", "right"]].set_visible(False)
panel.grid(alpha=0.3)
panel.legend(frameon=False)
plt.show()

# %%
_, state, traffic = run("mixed-momentum", ring, A, C, 1)
sent = traffic.bytes_sent()
print(f"bytes sent by each agent: {sent}; two models to two neighbours are {2 * 2 * 4 * SIZE}")
print("state:", jax.tree.map(jnp.shape, state))

# %%
digits = ccl_jax.data.datasets.load("digits")
labels = digits.train_labels
train_images, test_images = (
    ((pixels / digits.scale - digits.mean[0]) / digits.std[0]).astype(np.float32)
    for pixels in (digits.train_images, digits.test_images)
)
model = ccl_jax.models.make("digits-cnn", digits.num_classes)
apply_fn = model.apply  # (params, images) -> (features, logits), for one agent
initial_params = jax.jit(model.init)(jax.random.key(SEED), train_images[:1])


@jax.jit
def evaluate(params):
    """The test accuracies of the agents' own models, and of the consensus model."""

    def accuracy(params):
        return (apply_fn(params, test_images)[1].argmax(axis=-1) == digits.test_labels).mean()

    local = ccl_jax.vmap_agents(accuracy)(params)
    return {
        "local_accuracy_mean": local.mean(),
        "local_accuracy_min": local.min(),
        "local_accuracy_max": local.max(),
        "consensus_accuracy": accuracy(ccl_jax.consensus(params)),
    }


def train(topology, partition, epochs, **settings):
    """Trains all agents; returns their parameters and one row of metrics per epoch."""
    steps = epochs * math.ceil(partition.sizes.max() / BATCH_SIZE)
    schedule = optax.piecewise_constant_schedule(LR, {steps // 2: 0.1, 3 * steps // 4: 0.1})
    init, step = ccl_jax.make_train_step(apply_fn, topology, learning_rate=schedule, **settings)
    state, step = init(initial_params, train_images[:1]), jax.jit(step)
    rows, bytes_sent = [], 0
    for epoch in range(epochs):
        for batch in ccl_jax.batches(
            train_images, labels, partition, BATCH_SIZE, start_epoch=epoch, seed=SEED
        ):
            state, metrics = step(state, batch)
            bytes_sent += metrics.traffic.bytes_sent().mean()
        row = {"step": int(state.step), "bytes_sent": bytes_sent}
        rows.append(row | jax.device_get(evaluate(state.params)))
    return state.params, rows

# %%
partition = ccl_jax.data.partition.make("dirichlet", labels, AGENTS, alpha=ALPHA, seed=SEED)
digits_ring = graphs.make("ring", AGENTS)

curves = {}
print(f"{'method':<20}  local mean (min to max)   consensus  MB sent")
for name, settings in METHODS.items():
    _, curves[name] = train(digits_ring, partition, EPOCHS, **settings)
    row = curves[name][-1]
    local = [row[f"local_accuracy_{part}"] for part in ("mean", "min", "max")]
    print(
        f"{name:<20}  {local[0]:7.2%} ({local[1]:.2%} to {local[2]:.2%})"
        f"  {row['consensus_accuracy']:8.2%}  {row['bytes_sent'] / 1e6:7.2f}"
    )
plots.accuracy_curves(curves, "accuracy.png", f"{AGENTS} agents on a ring, alpha {ALPHA:g}")
Image("accuracy.png", width=760)
