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
DATA_DIR = "data"  # CIFAR-10 is downloaded to this folder if it is missing
WORKDIR = "runs"  # on Colab, "/content/drive/MyDrive/ccl_jax" survives the loss of the runtime
CHECK_DEVICE = True
AGENTS, TOPOLOGY, ALPHA, SEED = 16, "ring", 0.01, 0
MODEL, BATCH_SIZE, LR, EPOCHS, EVAL_EVERY = "resnet20", 32, 0.1, 200, 25
LAMBDA_M = LAMBDA_D = 0.1
METHODS = {
    "qg-dsgdm-n": {"algorithm": "qg-dsgdm-n"},
    "ccl": {"algorithm": "qg-dsgdm-n", "lambda_m": LAMBDA_M, "lambda_d": LAMBDA_D},
}
SMALL_TASK = {}  # changes to the short comparison, for example {"alpha": 0.1}
CPU_DEVICES = 4  # virtual devices, used if there is no accelerator

# %%
from pathlib import Path

if Path(WORKDIR).absolute().is_relative_to("/content/drive"):
    from google.colab import drive

    drive.mount("/content/drive")

report = Path(WORKDIR) / "device_check.json"
if CHECK_DEVICE and report.exists():
    print(f"The result of an earlier check is in {report}. Delete this file to check again.")
elif CHECK_DEVICE and "jax" in sys.modules:
    print("This session may already hold the device. To run the check, restart the session.")
elif CHECK_DEVICE:
    command = shlex.join([sys.executable, "-m", "ccl_jax", "check_device", f"--output={report}"])
    get_ipython().system(command)

# %%
import jax
import matplotlib.pyplot as plt
import numpy as np
from IPython.display import Image

import ccl_jax
from ccl_jax import algorithms, graphs, models, plots, training
from ccl_jax.data import datasets
from ccl_jax.devices import parallel
from ccl_jax.network import Network
from ccl_jax.runs.summary import results_table
from experiments import cifar10, which_method

parallel.request_cpu_devices(CPU_DEVICES)

cifar = datasets.load("cifar10", DATA_DIR)
print(f"{len(cifar.train_labels):,} training and {len(cifar.test_labels):,} test images")

figure, axes = plt.subplots(2, 10, figsize=(10, 2.2), layout="constrained")
for label, name in enumerate(cifar.class_names):
    for panel, image in zip(
        axes[:, label], cifar.train_images[cifar.train_labels == label], strict=False
    ):
        panel.imshow(image)
        panel.axis("off")
    axes[0, label].set_title(name, fontsize=9)
plt.show()

# %%
plan = parallel.Plan(parallel.usable_devices(AGENTS))
print(
    f"{len(jax.devices())} devices ({jax.devices()[0].device_kind}); mesh {dict(plan.mesh.shape)}"
)

topology = graphs.make(TOPOLOGY, AGENTS)
network = Network(topology, devices=plan.blocks)
model = models.make(MODEL, cifar.num_classes)
algorithm = algorithms.create("qg-dsgdm-n")
objective = training.Objective(cifar.num_classes, LAMBDA_M, LAMBDA_D)
state = training.init_state(
    model, algorithm, network, objective, cifar.image_shape, jax.random.key(SEED)
)
state = plan.put(state)

kernel = max(jax.tree.leaves(state.params), key=lambda leaf: leaf.size)
print(f"the largest kernel of all agents: {kernel.shape}, {kernel.sharding.spec}")
for shard in kernel.addressable_shards:
    held = np.arange(AGENTS)[shard.index[0]]
    print(f"  {shard.device}: agents {held[0]} to {held[-1]}")

# %%
schedule = network.schedule
everyone = AGENTS - AGENTS // plan.blocks
print(f"a device receives {schedule.rows_moved} of the {everyone} other models per step")

device_of = np.arange(AGENTS) // (AGENTS // plan.blocks)
angle = 2 * np.pi * np.arange(AGENTS) / AGENTS
place = np.stack([np.sin(angle), np.cos(angle)], axis=1)
figure, panel = plt.subplots(figsize=(4.4, 4.4), layout="constrained")
for i, j in zip(*np.nonzero(topology.adjacency[0]), strict=True):
    crosses = device_of[i] != device_of[j]
    style = {"color": "black", "linewidth": 2.2} if crosses else {"color": "0.75", "linewidth": 1.2}
    panel.plot(*place[[i, j]].T, zorder=0, **style)
colors = [plots.COLORS[device % len(plots.COLORS)] for device in device_of]
panel.scatter(*place.T, s=420, c=colors)
for i, at in enumerate(place):
    panel.annotate(str(i), at, ha="center", va="center", color="white", fontsize=10)
panel.set_aspect("equal")
panel.axis("off")
panel.set_title("agents, coloured by device; black edges cross devices", fontsize=10)
panel.margins(0.12)
plt.show()

# %%
small_dir = Path(WORKDIR) / "small"
small = which_method.DEFAULTS.replace(data_dir=DATA_DIR, workdir=str(small_dir), **SMALL_TASK)
which_method.main(small.replace(resume=any(small_dir.rglob("config.json"))))
Image(filename=str(small_dir / "figures" / "accuracy.png"), width=760)

# %%
settings = cifar10.DEFAULTS.replace(
    data_dir=DATA_DIR,
    agents=AGENTS,
    topology=TOPOLOGY,
    alpha=ALPHA,
    seed=SEED,
    model=MODEL,
    batch_size=BATCH_SIZE,
    lr=LR,
    epochs=EPOCHS,
    eval_every=EVAL_EVERY,
)
summaries, curves = [], {}
for name, method in METHODS.items():
    workdir = Path(WORKDIR) / name
    begun = (workdir / "config.json").exists()
    config = settings.replace(workdir=str(workdir), resume=begun, **method)
    run = ccl_jax.prepare(config, cifar)
    summaries.append(ccl_jax.execute(run))
    curves[config.label] = run.directory.read_metrics()
print(results_table(summaries))

# %%
title = f"CIFAR-10, {MODEL}, {AGENTS} agents, {TOPOLOGY}, alpha {ALPHA:g}"
plots.accuracy_curves(curves, "accuracy.png", title)
Image("accuracy.png", width=760)

# %%
for summary in summaries:
    print(
        f"{summary['label']:<18} {summary['steps']} steps, {summary['steps_per_second']:.2f} per second "
        f"on {summary['device']}; compiled in {summary['seconds_compile']:.0f} s"
    )
Image(filename=str(workdir / "figures" / "partition.png"), width=520)
