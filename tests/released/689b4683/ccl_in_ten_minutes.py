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
BATCH_SIZE, LR = 32, 0.1
EPOCHS_ALONE = 10  # of the two agents that train apart
AGENTS, ALPHA, EPOCHS = 8, 0.1, 60  # of the ring; a small alpha is heterogeneous
LAMBDA_M = LAMBDA_D = 0.1
METHODS = {
    "DSGDm-N": {"algorithm": "dsgdm-n"},
    "QG-DSGDm-N": {"algorithm": "qg-dsgdm-n"},
    "CCL + QG-DSGDm-N": {"algorithm": "qg-dsgdm-n", "lambda_m": LAMBDA_M, "lambda_d": LAMBDA_D},
}

# %%
import math

import jax
import matplotlib.pyplot as plt
import numpy as np
import optax
from IPython.display import Image

import ccl_jax
from ccl_jax import plots

# GPUs and TPUs round more by default, which would show in the comparisons below.
jax.config.update("jax_default_matmul_precision", "highest")

digits = ccl_jax.data.datasets.load("digits")
labels = digits.train_labels
train_images, test_images = (
    ((pixels / digits.scale - digits.mean[0]) / digits.std[0]).astype(np.float32)
    for pixels in (digits.train_images, digits.test_images)
)
model = ccl_jax.models.make("digits-cnn", digits.num_classes)
apply_fn = model.apply  # (params, images) -> (features, logits), for one agent
initial_params = jax.jit(model.init)(jax.random.key(SEED), train_images[:1])

figure, axes = plt.subplots(1, 10, figsize=(9, 1.1))
for label, panel in enumerate(axes):
    panel.imshow(digits.train_images[labels == label][0, :, :, 0], cmap="gray_r")
    panel.axis("off")
figure.suptitle(f"{len(labels):,} handwritten digits to train on", y=1.15, fontsize=11)
plt.show()

# %%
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
        l_mv = []
        for batch in ccl_jax.batches(
            train_images, labels, partition, BATCH_SIZE, start_epoch=epoch, seed=SEED
        ):
            state, metrics = step(state, batch)
            bytes_sent += metrics.traffic.bytes_sent().mean()
            l_mv.append(metrics.losses.get("model_variant", np.nan))
        row = {"step": int(state.step), "bytes_sent": bytes_sent, "l_mv": np.mean(l_mv)}
        rows.append(row | jax.device_get(evaluate(state.params)))
    return state.params, rows

# %%
CLASSES = ([0, 1, 2, 3], [2, 3, 4, 5])
order = np.arange(len(labels))
two = ccl_jax.data.partition.Partition(
    "two",
    tuple(np.flatnonzero(np.isin(labels, c) & (order % 2 == k)) for k, c in enumerate(CLASSES)),
)
pair = ccl_jax.graphs.make("ring", 2)
pair_params, _ = train(pair, two, EPOCHS_ALONE, algorithm="isolated")

# %%
shown = np.stack([indices[:80] for indices in two.indices])
x, y = train_images[shown], labels[shown]  # [agents, samples, ...]

compute_cross_features = jax.jit(ccl_jax.compute_cross_features, static_argnums=(0, 5))
cross = compute_cross_features(apply_fn, pair_params, x, y, pair, digits.num_classes)
features = np.asarray(jax.jit(jax.vmap(apply_fn))(pair_params, x)[0])

print(f"own features {features.shape}: agents, samples, F")
print(
    f"model-variant cross-features {cross.neighbor_features.shape}: agents, neighbours, samples, F"
)
print(f"data-variant cross-features {cross.class_sums.shape}: agents, classes, F")
sent = (jax.tree.leaves(pair_params), [cross.class_sums], [cross.class_counts])
sizes = [sum(array[0].nbytes for array in arrays) for arrays in sent]
print(f"bytes of a model {sizes[0]:,}; of class sums {sizes[1]:,}; of counts {sizes[2]}")

# %%
l_mv, l_dv = jax.jit(jax.vmap(ccl_jax.ccl_losses))(features, y, cross)

# The same for agent 0 by hand, with data that it would not see.
z = np.asarray(cross.neighbor_features)
first_model = jax.tree.map(lambda leaf: leaf[0], pair_params)
of_mine, of_theirs = features[0], np.asarray(jax.jit(apply_fn)(first_model, x[1])[0])
both = np.concatenate([of_mine, of_theirs])
both_labels = np.concatenate([y[0], y[1]])
means = {c: both[both_labels == c].mean(axis=0) for c in np.unique(both_labels)}
target = np.stack([means[c] for c in y[0]])
by_hand = (np.mean((of_mine - z[0, 0]) ** 2), np.mean((of_mine - target) ** 2))
print(f"L_mv of agent 0: {l_mv[0]:.6f}, by hand {by_hand[0]:.6f}")
print(f"L_dv of agent 0: {l_dv[0]:.6f}, by hand {by_hand[1]:.6f}")

# %%
def plane(points):
    """A map from features to the two directions in which `points` differ most."""
    centre = points.mean(axis=0)
    directions = np.linalg.svd(points - centre, full_matrices=False)[2][:2]
    return lambda x: (x - centre) @ directions.T


def draw(panel, mine, my_labels, others, other_labels):
    """Own features as dots, cross-features as crosses, coloured by class."""
    for points, of, marker, size in ((mine, my_labels, "o", 22), (others, other_labels, "x", 26)):
        colors = [plots.COLORS[c] for c in of]
        panel.scatter(*points.T, c=colors, marker=marker, s=size, alpha=0.85, linewidths=1.1)
    panel.set(xticks=[], yticks=[])
    panel.spines[["top", "right", "left", "bottom"]].set_visible(False)


figure, (left, right) = plt.subplots(1, 2, figsize=(10, 4.6), layout="constrained")
to_plane = plane(np.concatenate([of_mine, z[0, 0]]))
mine, seen = to_plane(of_mine), to_plane(z[0, 0])
left.plot(*np.stack([mine, seen]).transpose(2, 0, 1), color="0.8", linewidth=0.6, zorder=0)
draw(left, mine, y[0], seen, y[0])
left.set_title("model-variant: my data, my model (o)\nand my neighbour's model (x)", fontsize=10)

to_plane = plane(both)
draw(right, to_plane(of_mine), y[0], to_plane(of_theirs), y[1])
for c, centre in means.items():
    star = {"color": plots.COLORS[c], "markeredgecolor": "black", "markersize": 17}
    right.plot(*to_plane(centre), "*", label=f"digit {c}", **star)
right.set_title("data-variant: my model, my data (o)\nand my neighbour's data (x)", fontsize=10)
figure.legend(loc="outside lower center", ncols=6, frameon=False, fontsize=9)
plt.show()

# %%
partition = ccl_jax.data.partition.make("dirichlet", labels, AGENTS, alpha=ALPHA, seed=SEED)
counts = ccl_jax.data.partition.class_counts(partition, labels, digits.num_classes)
plots.class_bubbles(counts, "split.png", f"who holds which digits, alpha {ALPHA:g}")
ring = ccl_jax.graphs.make("ring", AGENTS)
print(f"{AGENTS} agents, each with {ring.degree} neighbours; spectral gap {ring.spectral_gap:.3f}")
Image("split.png", width=460)

# %%
curves = {}
print(f"{'method':<20}  local mean (min to max)   consensus  MB sent")
for name, settings in METHODS.items():
    params, curves[name] = train(ring, partition, EPOCHS, measure_heterogeneity=True, **settings)
    row = curves[name][-1]
    local = [row[f"local_accuracy_{part}"] for part in ("mean", "min", "max")]
    print(
        f"{name:<20}  {local[0]:7.2%} ({local[1]:.2%} to {local[2]:.2%})"
        f"  {row['consensus_accuracy']:8.2%}  {row['bytes_sent'] / 1e6:7.2f}"
    )
plots.accuracy_curves(curves, "accuracy.png", f"{AGENTS} agents on a ring, alpha {ALPHA:g}")
Image("accuracy.png", width=760)

# %%
figure, panel = plt.subplots(figsize=(6, 3.4), layout="constrained")
for (name, rows), color in zip(curves.items(), plots.COLORS, strict=False):
    steps = [row["step"] for row in rows]
    panel.semilogy(steps, [row["l_mv"] for row in rows], color=color, label=name)
panel.set(xlabel="steps", ylabel="$L_{mv}$, mean over agents")
panel.spines[["top", "right"]].set_visible(False)
panel.grid(alpha=0.3)
panel.legend(frameon=False, fontsize=9)
plt.show()

# %%
_, logits = jax.jit(apply_fn)(ccl_jax.consensus(params), test_images)
probabilities = np.asarray(jax.nn.softmax(logits))  # [images, classes]
predicted, confidence = probabilities.argmax(axis=1), probabilities.max(axis=1)
wrong = np.flatnonzero(predicted != digits.test_labels)
print(f"{len(wrong)} of {len(predicted)} test images are misclassified")

# %%
most_confident = wrong[np.argsort(-confidence[wrong])][:8]
found = [
    plots.Mistake(
        digits.test_images[k] / digits.scale,
        str(digits.test_labels[k]),
        str(predicted[k]),
        float(confidence[k]),
    )
    for k in most_confident
]
plots.mistakes(found, "mistakes.png", "the most confident mistakes")
Image("mistakes.png", width=640)

# %%
confusion = np.zeros((digits.num_classes, digits.num_classes), int)
np.add.at(confusion, (digits.test_labels, predicted), 1)
plots.confusion(confusion, digits.class_names, "confusion.png", "confusion matrix")
Image("confusion.png", width=520)
