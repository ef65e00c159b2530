import importlib.util
import pathlib

# Where ccl_jax comes from: a checkout of the project, or its address, as "git+https://...".
SOURCE = "../.."
# pip leaves the JAX (0.8 to 0.12), NumPy, Flax and Orbax that are here, where ccl_jax can use them.
# Older ones it replaces. If Colab then asks to restart the session, restart and run all cells.
if importlib.util.find_spec("ccl_jax") is None:
    if "://" not in SOURCE and not pathlib.Path(SOURCE, "setup.cfg").exists():
        raise FileNotFoundError(f"no checkout of ccl_jax in {SOURCE}; set SOURCE to its address")
    %pip install -q "{SOURCE}"

# %%
SEED = 0
BATCH_SIZE, LR = 32, 0.1
EPOCHS_ALONE = 10  # of the two agents that train apart
AGENTS, ALPHA, EPOCHS = 8, 0.1, 60  # of the ring; a small alpha is heterogeneous
LAMBDA_M = LAMBDA_D = 0.1
METHODS = {
    "DSGDm-N": {"method": "dsgdm-n"},
    "QG-DSGDm-N": {"method": "qg-dsgdm-n"},
    "CCL + QG-DSGDm-N": {"method": "qg-dsgdm-n", "lambda_m": LAMBDA_M, "lambda_d": LAMBDA_D},
}

# %%
import tempfile

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
from IPython.display import Image

import ccl_jax
from ccl_jax import algorithms, graphs, models, plots, training
from ccl_jax.data import augment, datasets, partition
from ccl_jax.data.feeds import InMemory
from ccl_jax.losses import Batch, collect, cross_features
from ccl_jax.network import Network
from ccl_jax.training import loop, schedules
from ccl_jax.training.evaluation import Evaluator

digits = datasets.load("digits")
model = models.make("digits-cnn", digits.num_classes)
evaluator = Evaluator(model, digits)

figure, axes = plt.subplots(1, 10, figsize=(9, 1.1))
for label, panel in enumerate(axes):
    panel.imshow(digits.train_images[digits.train_labels == label][0, :, :, 0], cmap="gray_r")
    panel.axis("off")
figure.suptitle(f"{len(digits.train_labels):,} handwritten digits to train on", y=1.15, fontsize=11)
plt.show()

# %%
def train(method, topology, held, *, epochs, lambda_m=0.0, lambda_d=0.0, measure=False):
    """Trains agents on `held`, who holds which samples; the last state, and a row an epoch."""
    algorithm, network = algorithms.make(method), Network(topology)
    objective = training.Objective(
        digits.num_classes, lambda_m=lambda_m, lambda_d=lambda_d, measure=measure
    )
    feed = InMemory(digits, held, BATCH_SIZE, SEED)
    schedule = schedules.make("step", LR, feed.steps * epochs)
    step = training.make_step(model, algorithm, network, objective, schedule)
    key = jax.random.key(SEED)
    rows = []
    state, _ = loop.fit(
        training.init_state(model, algorithm, network, objective, digits.image_shape, key),
        loop.make_data_step(step, feed, digits, augment.make("none")),
        feed,
        epochs=epochs,
        evaluate=lambda state: evaluator(state.params, state.model_state),
        on_epoch=rows.append,
    )
    return state, rows

# %%
CLASSES = ([0, 1, 2, 3], [2, 3, 4, 5])
labels, order = digits.train_labels, np.arange(len(digits.train_labels))
two = partition.Partition(
    "two",
    tuple(np.flatnonzero(np.isin(labels, c) & (order % 2 == k)) for k, c in enumerate(CLASSES)),
)
pair = graphs.make("ring", 2)
state, _ = train("isolated", pair, two, epochs=EPOCHS_ALONE)

# %%
shown = np.stack([held[:80] for held in two.indices])
images = augment.normalize(
    jnp.asarray(digits.train_images[shown]), digits.mean, digits.std, digits.scale
)
batch = Batch(images, jnp.asarray(labels[shown]), jnp.ones(shown.shape, bool))

forward = lambda agent, images: models.apply_eval(model, *agent, images)  # features, logits
agents = (state.params, state.model_state)
own = jax.jit(jax.vmap(forward))(agents, batch.images)[0]


@jax.jit
def exchange(agents, batch):
    talk = Network(pair).round(0)
    models = talk.send("models", agents)
    needs = ("neighbor_features", "class_sums")
    received = collect(needs, talk, forward, models, batch, num_classes=digits.num_classes)
    return received, talk.traffic()


received, traffic = exchange(agents, batch)
sizes = traffic.message_bytes[0].tolist()  # of agent 0; of the others, too
print(f"own features {own.shape}: agents, samples, F")
print(f"bytes of a model {sizes[0]:,}; of class sums {sizes[1]:,}; of counts {sizes[2]}")

# %%
@jax.jit
@jax.vmap
def losses(own, received, batch):
    z, back = received["neighbor_features"], received["class_sums"]
    model_variant = cross_features.model_variant_loss(own, z.features, z.mask, batch.mask)
    data_variant = cross_features.data_variant_loss(
        own, batch.labels, back.sums, back.counts, batch.mask
    )
    return model_variant, data_variant


l_mv, l_dv = losses(own, received, batch)

# The same for agent 0 by hand, with data that it would not see.
own, z, y = (
    np.asarray(own),
    np.asarray(received["neighbor_features"].features),
    np.asarray(batch.labels),
)
first = jax.tree.map(lambda x: x[0], agents)
of_mine, of_theirs = own[0], np.asarray(jax.jit(forward)(first, batch.images[1])[0])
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
held = partition.make("dirichlet", labels, AGENTS, alpha=ALPHA, seed=SEED)
counts = partition.class_counts(held, labels, digits.num_classes)
plots.class_bubbles(counts, "split.png", f"who holds which digits, alpha {ALPHA:g}")
ring = graphs.make("ring", AGENTS)
print(f"{AGENTS} agents, each with {ring.degree} neighbours; spectral gap {ring.spectral_gap:.3f}")
Image("split.png", width=460)

# %%
curves = {}
print(f"{'method':<18}  local mean (min to max)   consensus  MB sent")
for name, settings in METHODS.items():
    _, curves[name] = train(topology=ring, held=held, epochs=EPOCHS, measure=True, **settings)
    row = curves[name][-1]
    local = [row[f"local_accuracy_{part}"] for part in ("mean", "min", "max")]
    print(
        f"{name:<18}  {local[0]:7.2%} ({local[1]:.2%} to {local[2]:.2%})"
        f"  {row['consensus_accuracy']:8.2%}  {row['bytes_sent_per_agent'] / 1e6:7.2f}"
    )
plots.accuracy_curves(curves, "accuracy.png", f"{AGENTS} agents on a ring, alpha {ALPHA:g}")
Image("accuracy.png", width=760)

# %%
figure, panel = plt.subplots(figsize=(6, 3.4), layout="constrained")
for (name, rows), color in zip(curves.items(), plots.COLORS, strict=False):
    steps = [row["step"] for row in rows]
    panel.semilogy(steps, [row["model_variant_loss"] for row in rows], color=color, label=name)
panel.set(xlabel="rounds", ylabel="$L_{mv}$, mean over agents")
panel.spines[["top", "right"]].set_visible(False)
panel.grid(alpha=0.3)
panel.legend(frameon=False, fontsize=9)
plt.show()

# %%
config = ccl_jax.Config(
    dataset="digits",
    model="digits-cnn",
    agents=AGENTS,
    alpha=ALPHA,
    batch_size=BATCH_SIZE,
    lr=LR,
    epochs=EPOCHS,
    seed=SEED,
    lambda_m=LAMBDA_M,
    lambda_d=LAMBDA_D,
    devices=1,
    quiet=True,
    workdir=tempfile.mkdtemp(prefix="ring-"),
)
summary = ccl_jax.train(config)
run = ccl_jax.load_run(config.workdir)
probabilities = np.asarray(run.predict(digits.test_images))  # [images, classes]
taken_for, sureness = probabilities.argmax(axis=1), probabilities.max(axis=1)
wrong = np.flatnonzero(taken_for != digits.test_labels)
print(f"{len(wrong)} of {len(taken_for)} test images are taken for another digit")

# %%
surest = wrong[np.argsort(-sureness[wrong])][:8]
found = [
    plots.Mistake(
        digits.test_images[k] / digits.scale,
        str(digits.test_labels[k]),
        str(taken_for[k]),
        float(sureness[k]),
    )
    for k in surest
]
plots.mistakes(found, "mistakes.png", "the surest mistakes")
Image("mistakes.png", width=640)

# %%
confusion = np.zeros((digits.num_classes, digits.num_classes), int)
np.add.at(confusion, (digits.test_labels, taken_for), 1)
plots.confusion(confusion, digits.class_names, "confusion.png", "which digit is taken for which")
Image("confusion.png", width=520)
