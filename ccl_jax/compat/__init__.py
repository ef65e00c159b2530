"""What programs written for earlier releases call, in terms of today's: one table.

A module that has moved can be imported by its old name, and a name that has moved is found in its old
module; a `DeprecationWarning` names the new one. Releases are known by their commits. Whoever moves or
renames something public adds a line to `MODULES` or `NAMES`.

`functions` has the functions that the current package no longer needs, and `old_forms` translates old
arguments. `install` only adds old names: it replaces no object of the current API.
What earlier releases stored is read by `ccl_jax.runs.storage.formats`.
"""

import functools
import importlib
import importlib.abc
import importlib.machinery
import re
import sys
import types
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import _lazy
from ccl_jax._deprecation import TRANSLATORS, accepts_old_form  # noqa: F401 (for experiments)
from ccl_jax.compat import joined_sites, old_forms
from ccl_jax.compat.old_forms import warn
from ccl_jax.training import StepMetrics, TrainState

# Modules that are gone: where their names are looked for now, in this order.
MODULES: dict[str, tuple[str, ...]] = {
    "ccl_jax.algorithms.bounds": ("ccl_jax.algorithms.baselines",),
    "ccl_jax.algorithms.under_faults": (),
    "ccl_jax.algorithms.under_settings": (),
    "ccl_jax.blocks": ("ccl_jax.network.device_blocks",),
    "ccl_jax.checkpoint": ("ccl_jax.runs.checkpoints",),
    "ccl_jax.compression": ("ccl_jax.network.compression",),
    "ccl_jax.compat.formats": ("ccl_jax.runs.storage.formats",),
    "ccl_jax.cross_features": (
        "ccl_jax.losses.cross_features",
        "ccl_jax.losses.base",
        "ccl_jax.losses.needs",
    ),
    "ccl_jax.data.base": ("ccl_jax.data.dataset",),
    "ccl_jax.data.batches": ("ccl_jax.data.feeds",),
    "ccl_jax.data.cifar": (
        "ccl_jax.data.sets.published",
        "ccl_jax.data.sets.formats.arrays",
        "ccl_jax.data.datasets",
    ),
    "ccl_jax.data.folders": (
        "ccl_jax.data.sets.folders",
        "ccl_jax.data.sets.file_names",
        "ccl_jax.compat.folders",
    ),
    "ccl_jax.data.idx": ("ccl_jax.data.sets.formats.idx",),
    "ccl_jax.data.loading": ("ccl_jax.data.datasets", "ccl_jax.data.sets.tfds"),
    "ccl_jax.data.npz": ("ccl_jax.data.sets.formats.npz", "ccl_jax.data.sets.own"),
    "ccl_jax.data.photographs": ("ccl_jax.data.sets.photographs",),
    "ccl_jax.data.published_dirichlet": ("ccl_jax.data.partition",),
    "ccl_jax.data.streaming": ("ccl_jax.data.feeds",),
    "ccl_jax.data.tfds_sets": ("ccl_jax.data.sets.tfds",),
    "ccl_jax.data.sets.cifar": ("ccl_jax.data.cifar",),
    "ccl_jax.data.sets.fmnist": ("ccl_jax.data.sets.formats.idx", "ccl_jax.data.datasets"),
    "ccl_jax.data.sets.label_files": (
        "ccl_jax.compat.label_files",
        "ccl_jax.data.sets.folders._columns",
    ),
    "ccl_jax.data.sets.reading": (
        "ccl_jax.data.sets.folders",
        "ccl_jax.data.sets.folders._settings",
        "ccl_jax.data.sets.folders._layout",
    ),
    "ccl_jax.data.sets.stock": (
        "ccl_jax.data.sets.file_names",
        "ccl_jax.data.sets.folders._files",
    ),
    "ccl_jax.data.users": ("ccl_jax.data.partition",),
    "ccl_jax.evaluation": ("ccl_jax.training.evaluation",),
    "ccl_jax.faults": ("ccl_jax.network.faults",),
    "ccl_jax.graphs.weighted": ("ccl_jax.graphs.weighted_over_time",),
    "ccl_jax.graphs_over_time": ("ccl_jax.graphs.over_time",),
    "ccl_jax.graphs_static": ("ccl_jax.graphs.static",),
    "ccl_jax.hosts": ("ccl_jax.devices.hosts",),
    "ccl_jax.loop": ("ccl_jax.training.loop",),
    "ccl_jax.metrics": ("ccl_jax.runs.directory",),
    "ccl_jax.mixing": ("ccl_jax.network.mixing",),
    "ccl_jax.models.convolution": ("ccl_jax.kernels.convolution",),
    "ccl_jax.models.cpu_convolution": ("ccl_jax.kernels.cpu_convolution",),
    "ccl_jax.models.lowering": ("ccl_jax.lowering",),
    "ccl_jax.models.replacement": ("ccl_jax.kernels.replacement",),
    "ccl_jax.models.winograd": ("ccl_jax.kernels.winograd",),
    "ccl_jax.network.blocks": ("ccl_jax.network.device_blocks",),
    "ccl_jax.parallel": ("ccl_jax.devices.parallel",),
    "ccl_jax.progress": ("ccl_jax.training.progress",),
    "ccl_jax.runs.run_data": ("ccl_jax.runs.preparation.run_data",),
    "ccl_jax.runs.provenance": ("ccl_jax.runs.preparation.provenance",),
    "ccl_jax.runs.own_images": ("ccl_jax.runs.preparation.own_images",),
    "ccl_jax.runs.known_problems": ("ccl_jax.runs.preparation.known_problems",),
    "ccl_jax.runs.formats": ("ccl_jax.runs.storage.formats",),
    "ccl_jax.runs.console": ("ccl_jax.runs.reporting.console",),
    "ccl_jax.runs.curves": ("ccl_jax.runs.reporting.curves",),
    "ccl_jax.runs.drawing": ("ccl_jax.runs.reporting.drawing",),
    "ccl_jax.runs.statistics": ("ccl_jax.runs.reporting.statistics",),
    "ccl_jax.data.sets.archives": ("ccl_jax.data.sets.formats.archives",),
    "ccl_jax.data.sets.arrays": ("ccl_jax.data.sets.formats.arrays",),
    "ccl_jax.data.sets.columns": ("ccl_jax.data.sets.formats.columns",),
    "ccl_jax.data.sets.csv_files": ("ccl_jax.data.sets.formats.csv_files",),
    "ccl_jax.data.sets.idx": ("ccl_jax.data.sets.formats.idx",),
    "ccl_jax.data.sets.npz": ("ccl_jax.data.sets.formats.npz",),
    "ccl_jax.data.sets.records": ("ccl_jax.data.sets.formats.records",),
    "ccl_jax.data.sets.tables": ("ccl_jax.data.sets.formats.tables",),
    "ccl_jax.runs.activations": ("ccl_jax.fine_tuning.activations",),
    "ccl_jax.runs.cautions": ("ccl_jax.runs.preparation.known_problems",),
    "ccl_jax.runs.checksums": ("ccl_jax.runs.preparation.provenance",),
    "ccl_jax.runs.data_settings": ("ccl_jax.runs.config",),
    "ccl_jax.runs.environment": ("ccl_jax.devices.environment",),
    "ccl_jax.runs.facts": ("ccl_jax.data.dataset",),
    "ccl_jax.runs.fine_tuning": ("ccl_jax.fine_tuning.backbones",),
    "ccl_jax.runs.forecast": ("ccl_jax.compat.forecast",),
    "ccl_jax.runs.forward": ("ccl_jax.training.evaluation",),
    "ccl_jax.runs.inputs": ("ccl_jax.runs.preparation.run_data",),
    "ccl_jax.runs.own_code": ("ccl_jax.runs.preparation.provenance",),
    "ccl_jax.runs.packed": ("ccl_jax.runs.sweep", "ccl_jax.runs.trainer"),
    "ccl_jax.runs.fields": ("ccl_jax.settings",),
    "ccl_jax.runs.paths": ("ccl_jax.settings", "ccl_jax.runs.checkpoints"),
    "ccl_jax.runs.pictures": ("ccl_jax.plots",),
    "ccl_jax.runs.plots": ("ccl_jax.plots",),
    "ccl_jax.devices.certificates": (
        "ccl_jax.sites._transport.authority",
        "ccl_jax.compat.joined_sites",
    ),
    "ccl_jax.devices.watch": ("ccl_jax.compat.watch",),
    "ccl_jax.runs.programs": ("ccl_jax.devices.environment",),
    "ccl_jax.runs.reporter": ("ccl_jax.runs.reporting.console",),
    "ccl_jax.runs.runner": (
        "ccl_jax.runs.preparation",
        "ccl_jax.runs.trainer",
        "ccl_jax.runs.sweep",
    ),
    "ccl_jax.runs.seeds": ("ccl_jax.runs.sweep", "ccl_jax.runs.trainer"),
    "ccl_jax.runs.settings": ("ccl_jax.settings",),
    "ccl_jax.runs.sites": ("ccl_jax.sites",),
    "ccl_jax.runs.tensorboard": ("ccl_jax.compat.functions",),
    "ccl_jax.runs.terminal": ("ccl_jax.runs.reporting.console",),
    "ccl_jax.schedules": ("ccl_jax.training.schedules",),
    "ccl_jax.signals": ("ccl_jax.runs.signals",),
    "ccl_jax.streams": ("ccl_jax.randomness",),
    "ccl_jax.tensorboard": ("ccl_jax.compat.functions",),
    "ccl_jax.topology": ("ccl_jax.graphs.topology",),
    "ccl_jax.traffic": ("ccl_jax.network.traffic",),
    "ccl_jax.training.hearing": ("ccl_jax.training.feature_exchange",),
    "ccl_jax.training.ledger": ("ccl_jax.training.divergence",),
    "ccl_jax.training.pack": (),
    **{
        f"experiments.{name}": (f"experiments._support.{name}",)
        for name in ("commands", "csv_files", "published", "site_models", "slurm")
    },
    "experiments.cautions": ("ccl_jax.runs.preparation.known_problems",),
    "experiments.config": ("ccl_jax.runs.config",),
    "experiments.data": ("ccl_jax.runs.preparation.run_data",),
    "experiments.flag_values": ("experiments._support.commands",),
    "experiments.make_presets": ("experiments.presets",),
    "experiments.outcome": ("experiments.study.outcome",),
    "experiments.parity.decentbench": ("experiments.parity.variants",),
    "experiments.parity.dpa": ("experiments.parity.variants",),
    "experiments.parity.newton_schulz": ("experiments.parity.functions",),
    "experiments.parity.sharpness": ("experiments.parity.trained",),
    "experiments.parity_algorithms": (
        "experiments.parity.quadratics",
        "experiments.parity.variants",
    ),
    "experiments.pool": ("ccl_jax.runs.pool",),
    "experiments.recordings": ("experiments.parity.traces",),
    "experiments.records": ("experiments.study.records",),
    "experiments.report.beside_published": ("experiments.study.beside_published",),
    "experiments.report.command": ("experiments.study.report",),
    "experiments.report.outcome": ("experiments.study.outcome",),
    "experiments.report.statistics": ("ccl_jax.runs.reporting.statistics",),
    "experiments.report.wall_clock": ("experiments.study.wall_clock",),
    "experiments.runner": (
        "ccl_jax.runs.preparation",
        "ccl_jax.runs.trainer",
        "ccl_jax.runs.sweep",
    ),
    "experiments.statistics": ("ccl_jax.runs.reporting.statistics",),
    "experiments.studies": ("experiments.study.catalogue", "experiments.study.plan"),
    "experiments.studies.plan": ("experiments.study.plan",),
    "experiments.study.pool": ("ccl_jax.runs.pool",),
    "experiments.study.statistics": ("ccl_jax.runs.reporting.statistics",),
    "experiments.summary": ("ccl_jax.runs.summary",),
    "experiments.torch_loop": ("experiments.benchmark.torch_loop",),
    "experiments.tuning": ("experiments.study.tuning",),
    "experiments.wall_clock": ("experiments.study.wall_clock",),
    "experiments.workload": ("experiments.benchmark.workload",),
}


def _moved(old: str, new: str, names: str) -> dict[str, str]:
    """Names that kept their name in another module."""
    return {f"{old}.{name}": f"{new}.{name}" for name in names.split()}


# It needs the experiments, which this package must not import.
_OLD_WALL_CLOCK = "experiments.study._old_wall_clock"

# Names that have moved out of a module that is there, or have another name.
NAMES: dict[str, str] = {
    "ccl_jax.devices.hosts.are_sites": "ccl_jax.compat.joined_sites.are_sites",
    "ccl_jax.algorithms.lookup": "ccl_jax.algorithms.base.get",
    "ccl_jax.algorithms.base.lookup": "ccl_jax.algorithms.base.get",
    **{
        f"ccl_jax.{module}.make": "ccl_jax.compat.old_forms.make"
        for module in ("algorithms", "algorithms.base")
    },
    "ccl_jax.algorithms.base.per_agent": "ccl_jax.algorithms.base.each_agent",
    "ccl_jax.algorithms.base.subtract": "ccl_jax.compat.functions.subtract",
    "ccl_jax.algorithms.base.zeros": "optax.tree.zeros_like",
    **_moved("ccl_jax.algorithms.base", "ccl_jax.trees", "axpy copy"),
    **_moved(
        "ccl_jax.algorithms.base",
        "ccl_jax.algorithms.graph_checks",
        "static undirected doubly_stochastic tree star",
    ),
    "ccl_jax.algorithms.d2.D2State": "ccl_jax.algorithms.d2.SafeState",
    "ccl_jax.algorithms.under_faults.check": "ccl_jax.compat.functions.check_faults",
    "ccl_jax.algorithms.under_settings.check": "ccl_jax.compat.functions.check_settings",
    **_moved("ccl_jax.compat.old_forms", "ccl_jax.algorithms", "register"),
    **_moved("ccl_jax.compat.old_forms", "ccl_jax.training", "init_state make_step"),
    "ccl_jax.cross_features.CrossFeatures": "ccl_jax.compat.functions.CrossFeatures",
    "ccl_jax.cross_features.exchange": "ccl_jax.compat.functions.exchange",
    **_moved("ccl_jax.data.cifar", "ccl_jax.compat.functions", "find read check_md5"),
    "ccl_jax.data.datasets.FMNIST_SYSTEM_DIR": "ccl_jax.compat.functions.FMNIST_SYSTEM_DIR",
    "ccl_jax.data.datasets.NAMES": "ccl_jax.data.datasets.names()",
    "ccl_jax.data.datasets.SIZED": "ccl_jax.data.datasets.sized()",
    **_moved(
        "ccl_jax.data.datasets",
        "ccl_jax.compat.functions",
        "load_cifar10 load_cifar100 load_fmnist check_md5",
    ),
    **_moved("ccl_jax.data.datasets", "ccl_jax.data.sets.digits", "load_digits load_mnist1800"),
    **_moved("ccl_jax.data.datasets", "ccl_jax.data.sets.own", "load_npz"),
    **_moved("ccl_jax.data.folders", "ccl_jax.data.dataset", "TEST_PART TEST_SEED"),
    **_moved("ccl_jax.data.sets.folders", "ccl_jax.data.sets.file_names", "NO_PICTURES suffixes"),
    **_moved(
        "ccl_jax.data.sets.folders",
        "ccl_jax.compat.folders",
        "TEST_FOLDERS is_divided is_undivided list_images divide list_undivided list_flat unused_note",
    ),
    "ccl_jax.data.sets.folders.domains": "ccl_jax.data.sets.folders.site_folders",
    **_moved("ccl_jax.data.sets.fmnist", "ccl_jax.compat.functions", "load_fmnist load_mnist"),
    "ccl_jax.data.sets.reading.read": "ccl_jax.compat.label_files.read_folder",
    "ccl_jax.data.sets.fmnist.SYSTEM_DIR": "ccl_jax.compat.functions.FMNIST_SYSTEM_DIR",
    "ccl_jax.data.folders.SUFFIXES": "ccl_jax.data.sets.file_names.suffixes()",
    "ccl_jax.data.folders.domains": "ccl_jax.data.sets.folders.site_folders",
    **_moved("ccl_jax.data.idx", "ccl_jax.compat.functions", "read_images_and_labels"),
    **_moved("ccl_jax.data.sets.fmnist", "ccl_jax.compat.functions", "read_images_and_labels"),
    **_moved("ccl_jax.data.heterogeneity", "ccl_jax.data.partition", "by_domain"),
    "ccl_jax.data.tfds_sets.SOURCES": "ccl_jax.data.sets.tfds.sources()",
    "ccl_jax.data.tfds_sets.Source": "ccl_jax.data.datasets.TfdsName",
    "ccl_jax.faults.Losses": "ccl_jax.network.faults.Delivery",
    "ccl_jax.faults.Memory": "ccl_jax.network.faults.Chains",
    "ccl_jax.graphs.static.hear": "ccl_jax.graphs.static.circulant_edges",
    "ccl_jax.graphs_static.hear": "ccl_jax.graphs.static.circulant_edges",
    **_moved("ccl_jax.graphs", "ccl_jax.graphs.weights", "uniform metropolis lazy"),
    **_moved("ccl_jax.mixing", "ccl_jax.compat.functions", "dense sparse_is_cheaper"),
    **_moved("ccl_jax.models.convolution", "ccl_jax.kernels.cpu_convolution", "DIMENSIONS"),
    **_moved(
        "ccl_jax.models.lowering",
        "ccl_jax.compat.functions",
        "SMALL MOST_UNROLLED of_convolution",
    ),
    **_moved("ccl_jax.network", "ccl_jax.trees", "PyTree where"),
    **_moved("ccl_jax.network.network", "ccl_jax.trees", "PyTree"),
    **_moved("ccl_jax.network.network", "ccl_jax.network.setup", "Channels"),
    **_moved(
        "ccl_jax.runs.directory",
        "ccl_jax.runs.preparation.provenance",
        "made_with git_commit PACKAGES",
    ),
    **_moved(
        "ccl_jax.runs.environment",
        "ccl_jax.runs.preparation.provenance",
        "differences instruction_set jax_settings",
    ),
    "ccl_jax.runs.programs.keep": "ccl_jax.devices.environment.keep_programs",
    "ccl_jax.runs.environment.ask_defaults": "ccl_jax.devices.environment.check_jax",
    "ccl_jax.runs.data_settings.DataSettings": "ccl_jax.runs.config.Config",
    "ccl_jax.runs.facts.Facts": "ccl_jax.data.dataset.DatasetInfo",
    "ccl_jax.runs.forward.batch_size": "ccl_jax.training.evaluation.images_per_pass",
    "ccl_jax.runs.own_code.checksums": "ccl_jax.runs.preparation.provenance.extension_checksums",
    "ccl_jax.runs.paths.local": "ccl_jax.settings.local_path",
    "ccl_jax.runs.packed.execute": "ccl_jax.compat.functions.execute_seeds",
    "ccl_jax.runs.checksums.of": "ccl_jax.compat.functions.made_of",
    "ccl_jax.runs.checksums.agree": "ccl_jax.compat.functions.agree",
    "ccl_jax.runs.checksums.check": "ccl_jax.compat.functions.check_unchanged",
    "ccl_jax.runs.seeds.of": "ccl_jax.compat.functions.seeds_of",
    "ccl_jax.runs.seeds.prepare": "ccl_jax.compat.functions.prepare_seeds",
    "ccl_jax.runs.seeds.claim": "ccl_jax.compat.functions.claim",
    "ccl_jax.runs.seeds.check": "ccl_jax.runs.sweep.check_ended",
    "ccl_jax.runs.seeds.execute": "ccl_jax.compat.functions.execute_seeds",
    "ccl_jax.runs.trackers.NAMES": "ccl_jax.runs.trackers.REGISTRY",
    "ccl_jax.runs.reporter.opening": "ccl_jax.compat.functions.opening",
    **_moved("ccl_jax.runs.sweep", "ccl_jax.compat.functions", "prepare_all execute_seeds"),
    "ccl_jax.runs.trainer.execute_together": "ccl_jax.compat.functions.execute_seeds",
    "ccl_jax.runs.trainer.LARGE_RISE": "ccl_jax.compat.functions.LARGE_RISE",
    "ccl_jax.runs.trainer.begin": "ccl_jax.runs.trainer.restore_or_init",
    "ccl_jax.ranges.check": "ccl_jax.ranges.check_range",
    "ccl_jax.signatures.check": "ccl_jax.signatures.check_callable",
    "ccl_jax.runs.preparation.check": "ccl_jax.runs.preparation.check_settings",
    "ccl_jax.runs.inputs.check": "ccl_jax.runs.preparation.run_data.check_data_settings",
    "ccl_jax.runs.tensorboard.check": "ccl_jax.compat.functions.check_tensorboard",
    "ccl_jax.tensorboard.check": "ccl_jax.compat.functions.check_tensorboard",
    "ccl_jax.algorithms.capabilities.check": "ccl_jax.algorithms.capabilities.check_network",
    "ccl_jax.runs.environment.check": "ccl_jax.devices.environment.check_jax",
    "ccl_jax.runs.trainer.conclude": "ccl_jax.runs.summary.write_results",
    "ccl_jax.runs.trainer.describe_data": "ccl_jax.runs.summary.write_data",
    **_moved("ccl_jax.runs.trainer", "ccl_jax.runs.summary", "Trained draw_features"),
    "ccl_jax.runs.trainer.board_of": "ccl_jax.compat.functions.board_of",
    "ccl_jax.training.hearing.hear": "ccl_jax.training.feature_exchange.exchange_for_losses",
    **_moved("ccl_jax.training.loop", "ccl_jax.training.programs", "make_data_step BeginChunk"),
    **_moved("ccl_jax.training.step", "ccl_jax.training.gradient", "make_loss_fn"),
    "ccl_jax.training.pack.PyTree": "ccl_jax.trees.PyTree",
    **_moved("ccl_jax.training", "ccl_jax.trees", "PyTree stack where_agent"),
    **_moved("ccl_jax.training", "ccl_jax.compat.functions", "with_network_memory clip_per_agent"),
    **_moved(
        "experiments.cli", "experiments._support.commands", "page output whole refusal lacking"
    ),
    **_moved("experiments.data", "ccl_jax.runs.preparation.run_data", "throughput describe"),
    **_moved(
        "experiments.config",
        "ccl_jax.settings",
        "setting DATA NETWORK METHOD TRAINING DEVICES OUTPUT",
    ),
    **_moved("experiments.config", "ccl_jax.runs.config", "MAY_DIFFER"),
    **_moved(
        "ccl_jax.runs.config", "ccl_jax.settings", "DATA NETWORK METHOD TRAINING DEVICES as_given"
    ),
    "ccl_jax.ranges.SHARED": "ccl_jax.ranges.OPTIONS",
    **_moved("ccl_jax.runs.preparation", "ccl_jax.devices.parallel", "MOST_CPU_DEVICES"),
    **_moved("ccl_jax.runs.runner", "ccl_jax.devices.parallel", "MOST_CPU_DEVICES"),
    **_moved("experiments.runner", "ccl_jax.devices.parallel", "MOST_CPU_DEVICES"),
    **_moved(
        "experiments.runner",
        "ccl_jax.runs.trainer",
        "CHUNK_STEPS ROLLBACKS chunk_steps make_data_step",
    ),
    **_moved("experiments.runner", "ccl_jax.runs.reporting.console", "progress_bar"),
    **_moved("experiments.parity", "experiments.parity.command", "main replay"),
    **_moved("experiments.parity", "experiments.parity.command", "LOSS_TOLERANCE NORM_TOLERANCE"),
    "experiments.parity_algorithms.TOLERANCE": "experiments.parity.quadratics.TOLERANCE",
    "experiments.parity_algorithms.replay": "experiments.parity.command.replay",
    **_moved("experiments.report", "experiments.study.report", "write caution main"),
    **{
        f"experiments.{home}.Interrupted": "ccl_jax.runs.checkpoints.Stopped"
        for home in ("pool", "study.pool")
    },
    "experiments.study.RESULTS": "experiments.study.command.default_results()",
    **_moved(
        "experiments.study",
        "experiments.study.command",
        "folder run collect listing overview duration define requested main",
    ),
    **_moved(
        "experiments.benchmark",
        "experiments.benchmark.command",
        "FIRST_SCALE define_flags main",
    ),
    **_moved("experiments.benchmark", "experiments.benchmark.record", "Log make_log cpu_name"),
    **_moved("experiments.benchmark", "experiments.benchmark.compiled", "DTYPES"),
    **_moved("experiments.study.catalogue", "experiments.study.plan", "CURVES Cell"),
    **_moved(
        "experiments.study.catalogue",
        "experiments.study.run_identity",
        "identity identity_of own_data settings_of",
    ),
    **_moved(
        "experiments.study.plan",
        "experiments.study.run_identity",
        "default_of identity identity_of own_data settings_of",
    ),
    **_moved("experiments.study.wall_clock", _OLD_WALL_CLOCK, "Cost Link cost"),
    "experiments.wall_clock.forward_flops": "experiments.flops.forward",
    "experiments.workload.count_flop": "experiments.flops.count",
}


# What stands for those of `functions` and of the old wall clock.
_INSTEAD = {
    "agree": "ccl_jax.runs.preparation.provenance.agree",
    "board_of": "ccl_jax.runs.trackers.Trackers",
    "check_faults": "ccl_jax.algorithms.capabilities.check_network",
    "check_tensorboard": "ccl_jax.runs.trackers.check_installed",
    "check_settings": "ccl_jax.algorithms.capabilities.check_network",
    "check_unchanged": "ccl_jax.runs.preparation.provenance.check_unchanged",
    "claim": "ccl_jax.runs.sweep.train_all",
    "clip_per_agent": "ccl_jax.algorithms.base.clip",
    **dict.fromkeys(("Cost", "cost"), "ccl_jax.Clock"),
    "CrossFeatures": "the result of ccl_jax.losses.collect",
    "dense": "ccl_jax.network.mixing.dense",
    "exchange": "ccl_jax.losses.collect",
    "read_images_and_labels": "ccl_jax.data.sets.formats.idx.read",
    **dict.fromkeys(
        ("find", "read", "check_md5", "load_cifar10", "load_cifar100", "load_fmnist"),
        "ccl_jax.data.datasets.load",
    ),
    "Link": "ccl_jax.Speeds",
    "made_of": "Run.checksums",
    "of_convolution": "ccl_jax.lowering.way_of_convolution",
    **dict.fromkeys(("SMALL", "MOST_UNROLLED"), "ccl_jax.lowering.over_agents"),
    "opening": "ccl_jax.runs.reporting.console.opening",
    "scalars": "ccl_jax.runs.trackers.EventFile",
    **dict.fromkeys(
        ("prepare_seeds", "prepare_all", "execute_seeds"), "ccl_jax.runs.sweep.train_all"
    ),
    "seeds_of": "ccl_jax.runs.sweep.by_seed",
    "sparse_is_cheaper": "ccl_jax.network.mixing.choose",
    "subtract": "optax.tree.sub",
    "with_network_memory": "ccl_jax.training.init_state",
}


def preset(argument: str) -> str:
    """An argument of a command: the flag files of the paper's settings are presets today."""
    path = r"--?flagfile=((?:.*/)?presets/([a-z0-9]+)_([a-z0-9]+)_alpha([0-9.]+)\.flags)"
    if not (found := re.fullmatch(path, argument)) or Path(found[1]).exists():
        return argument
    warn(argument, new := f"--preset={found[2]}/{found[3]}/{found[4]}")
    return new


class _Module(types.ModuleType):
    """A module that is gone, by its old name."""

    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            return _public_names(self.__name__)
        if name.startswith("__"):
            raise AttributeError(name)
        return _find(self.__name__, name, MODULES[self.__name__])


def _public_names(module: str) -> list[str]:
    """Returns the names that a star import from a moved module provides."""
    found = {old.rpartition(".")[2] for old in NAMES if old.rpartition(".")[0] == module}
    for place in MODULES[module]:
        target = importlib.import_module(place)
        found |= {name for name, value in vars(target).items() if value is not None}
        found |= {old.rpartition(".")[2] for old in NAMES if old.rpartition(".")[0] == place}
        found |= set(getattr(target, "__all__", ()))
    return sorted(name for name in found if not name.startswith("_"))


def names(module: str) -> Callable[[str], Any]:
    """The `__getattr__` of a module that is there, for the names that it has lost."""

    def find(name: str) -> Any:
        return _find(module, name)

    return find


def _find(module: str, name: str, places: Sequence[str] = ()) -> Any:
    old = f"{module}.{name}"
    if old in MODULES:
        return importlib.import_module(old)
    for new in (NAMES[old],) if old in NAMES else (f"{place}.{name}" for place in places):
        home, _, last = new.removesuffix("()").rpartition(".")
        found = getattr(importlib.import_module(home), last, None)
        if found is old_forms.make:  # It warns by itself if a program unpacks two values.
            return found
        if found is not None:
            is_retired = home in (f"{__name__}.functions", _OLD_WALL_CLOCK)
            warn(old, _INSTEAD.get(last, new) if is_retired else new, stacklevel=4)
            return found() if new.endswith("()") else found
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Lets `import` and `python -m` find modules that are gone."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: Any = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name not in MODULES:
            return None
        package = any(other.startswith(f"{name}.") for other in MODULES)
        return importlib.machinery.ModuleSpec(name, self, is_package=package)

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> types.ModuleType:
        return _Module(spec.name, f"Moved to {' and '.join(MODULES[spec.name])}.")

    def exec_module(self, module: types.ModuleType) -> None:
        pass

    def get_code(self, name: str) -> types.CodeType:
        """What `python -m` runs."""
        run = f"import runpy; runpy.run_module({MODULES[name][0]!r}, None, '__main__', True)"
        return compile(run, name, "exec")


def install() -> None:
    """Makes the old names known to Python: of modules, and in the modules of ccl_jax."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.append(_Finder())
    # A module that is imported later calls `attach` itself.
    homes = {old.rpartition(".")[0] for old in (*NAMES, *MODULES)}
    for home in homes & sys.modules.keys():
        if home.startswith("ccl_jax") and home not in MODULES:
            _lazy.attach(home)
    old_forms.install()
    TRANSLATORS.update(join_sites=joined_sites.join, old_name=_find)
    for name in ("model_variant", "data_variant"):
        setattr(StepMetrics, name, property(functools.partial(_loss, name)))
    setattr(TrainState, "network", property(lambda state: state.memory))  # noqa: B010


def _loss(name: str, metrics: StepMetrics) -> jax.Array:
    """A loss of the paper; NaN where it was not computed."""
    warn(f"StepMetrics.{name}", f"StepMetrics.losses[{name!r}]")
    return metrics.losses.get(name, jnp.full_like(metrics.cross_entropy, jnp.nan))
