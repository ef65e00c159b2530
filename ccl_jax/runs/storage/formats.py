"""Formats of run directories and of studies' records, and the way from each to today's.

    1  2e3e69d
    2  66217f7, 26427b1   more settings; dataset.json; what losses and the network remember has names
    3  e3ae6277           checkpoints, metrics and records count the communication rounds; a real site
                          stores its run's identity, and the consensus model in its last checkpoint
    4  753723fb           unequal agents spread their samples over the epoch, and Muon's state follows
                          `matrix_axes`; earlier runs resume with their own rules (`_stored_rules`);
                          a real site stores its group, without which it regroups on resuming;
                          privacy.json; `has_grey_images` in dataset.json; the rules of the manifest
    5  f8f7ed5c           stricter rules for folders of images; earlier runs keep their reading;
                          a real site's program.json has `local` and `changes`, and its checkpoints
                          record a request to stop
    6  689b4683           study records have `inputs`, and their settings include the labels; plan.json,
                          finding.json, and `space` in trials.json. `records.filed_under`, `reuse` and
                          `tuning` in experiments/study migrate earlier records and trials;
                          a real site stores early_stopping.jsonl, and sums instead of means in best.npz,
                          which `_early_stopping` and `_scores` in sites/arrays migrate;
                          program.json has stable keys and `unknown` (`_old_descriptions` there);
                          site.json and partition.json record the smaller batches of slow sites;
                          contradictions in image folders are refused; earlier runs keep their reading
    7  ad3ce27e           the setting `cross_neighbors`, whose default is the behaviour of earlier runs;
                          folders such as client_1/7/ are ambiguous; earlier runs keep their reading;
                          stacked weights are compressed piece by piece, with the same stored state;
                          earlier gossip runs keep whole arrays (`compresses_pieces`), and sites discard
                          logged compressed sums of checkpoints whose site.json has no `format`;
                          roster entries have `format`; runs at real sites without it keep their
                          messages for sums, checksums, validations and means (`uses_old_messages`);
                          study records have `is_rerun`, `finished` and `shared_code` in `made_with`, and
                          checksums of the syntax of code, including the package's; plan.json has
                          `equivalents` and `kept_runs`. experiments/study also reads files without them;
                          the settings `task` and `steps_per_epoch`; a run of a task has task.json
                          instead of dataset.json; `fedavg` with weights or sampling stores the server's
                          model; a real site stores each result of `sum_over_sites` as sum-LABEL.json;
                          study records on images have the test losses and the balanced accuracy, and
                          those of tasks have `metrics`, `chance` and `clients` instead of `classes`;
                          the settings `seconds_per_step`, `bandwidth_mbps`, `latency_ms` and
                          `budget_seconds`, with which a checkpoint's progress has `clock` and `samples`;
                          `own_code` and the `inputs` of study records cover a user's compressor;
                          records with speeds have `modelled_seconds`, and may have `is_asynchronous`
    8                     the setting `logit_adjustment`, whose default is the behaviour of earlier runs,
                          and with which a checkpoint has the agents' class counts;
                          `stored_rules` keeps the earlier behaviour for small agents, budgets with
                          merging, names of links, asynchronous times and the evaluation of all agents;
                          the setting `eval_all_agents`; the results of tasks list every client, with
                          `evaluated_with`; study records have `package_code` instead of `shared_code`;
                          sites discard logged compressed sums of earlier checkpoints (`has_old_tiles`);
                          a real site stores the calls before its own (`history`), a divergence
                          (`stored_failure`) and the results of shorter runs (`earlier_results`);
                          the recommended preset renews its eigenvectors rarely, except in earlier runs
                          (`recommended_preset`, and `first_format` in program.json);
                          task.json has `sums` and `columns`, and a real site's run of a task has the
                          files of `site_task_file`;
                          the setting `personalize`, with `personal_file` and the summary's entry
                          `personalization`; a site report has personal models, which resuming adds;
                          the setting `secure_sums`, with which a validation has one entry for all sites
    9                     `dp_delta`, `dp_unit` and `dp_secret` are null unless they were passed; earlier
                          private runs keep their values; `stored_guarantee` corrects privacy.json;
                          test images and their patients are kept out of training; earlier runs keep
                          their split (`separates_tests`)

`made_with` in config.json holds the format. Without it the format is recognised by its contents, and
so is that of a checkpoint: a resumed run keeps some of its older ones. Files are migrated in memory and
stay as they are on disk. A change to what is stored takes the next number and adds its migration here.
"""

import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from ccl_jax.privacy import EARLIER_DEFAULTS

FORMAT = 9

Arrays = dict[str, np.ndarray]


def of(settings: Mapping[str, Any]) -> int:
    """The format of a run directory, by its config.json, or of a study's record."""
    made = settings.get("made_with", {})
    second = "feature_loss" in settings or "classes" in settings  # Of a run, of a record.
    found = made.get("format", 2 if second else 1)
    if found > FORMAT:
        raise ValueError(
            f"its format is {found}, and this version of ccl_jax reads formats up to {FORMAT}; use "
            f"version {made.get('ccl_jax')} or later"
        )
    return found


def settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns stored settings as today's would be. `pack_seeds` had no effect on a run."""
    of(stored)
    if stored.get("dp_epsilon") is None:
        stored = {**stored, **dict.fromkeys(EARLIER_DEFAULTS.keys() & stored.keys())}
    else:  # The run may be older than some of these settings.
        stored = EARLIER_DEFAULTS | dict(stored)
    return {name: value for name, value in stored.items() if name != "pack_seeds"}


def progress(value: Mapping[str, Any]) -> dict[str, Any]:
    """What progress.json says, as today's would."""
    totals = dict(value["totals"])
    if "losses" not in totals:
        sums = {name: totals.pop(name) for name in ("model_variant", "data_variant")}
        # A sum of NaN stood for a loss that was not computed, and 0 for an epoch without steps.
        computed = {name: x for name, x in sums.items() if totals["steps"] and np.isfinite(x)}
        totals |= {"losses": computed, "runaway": "model_variant" if totals["runaway"] else ""}
    # The rounds before a checkpoint of format 1 or 2 are unknown.
    return {"communication_rounds": None, **value, "totals": totals}


def site_record(value: Mapping[str, Any]) -> dict[str, Any]:
    """The content of a real site's site.json, as format 3 has it.

    Format 2 has no digests of the sites' images. Empty texts mark them as unknown.
    """
    if "data_digest" in value:
        return dict(value)
    unknown = {"salt": "", "keyed_digest": "", "certificate": ""}
    roster = [unknown | entry for entry in value["roster"]]
    return {**value, "roster": roster, "data_digest": ""}


def arrays(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """The arrays of a checkpoint by name, as today's would have them.

    The leaves of a state of the same run are `wanted`, for their names and shapes.
    """
    if ".memory.fresh" in found or ".memory.fresh" not in wanted:
        return found
    memories: dict[str, Arrays] = {}  # In the order of the calls; names are of today.
    new = {".memory.fresh": np.array(found[".step"] == 0)}
    for name, x in found.items():
        if not (old := re.fullmatch(r"\.network\[(\d+)\](.*)", name)):
            new[name] = x
        elif old[2] in (".deaf", ".mute", ".offline"):
            new[f".memory.faults{old[2]}"] = x
        else:
            memories.setdefault(old[1], {})[old[2]] = x
    messages: dict[str, dict[str, Any]] = {}
    for name, x in wanted.items():
        if sent := re.fullmatch(r"(\.memory\.messages\['[^']*'\])(.*)", name):
            messages.setdefault(sent[1], {})[sent[2]] = x
    for message, leaves in messages.items():
        held = _remembered(memories, leaves) or _begun(found, leaves)
        new |= {f"{message}{path}": x for path, x in held.items()}
    return _d2(new, wanted)


def _d2(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """D2's state, which was x, u and eta of the last step in all of its forms but one.

    What the lr-safe form keeps now is the correction c of that step: x' = x - eta (u - c).
    """
    lr = found.get(".algorithm.lr")
    gradients = [name for name in found if name.startswith(".algorithm.gradient")]
    if lr is None or not gradients:
        return found
    new = {n: x for n, x in found.items() if n in wanted or not n.startswith(".algorithm")}
    for name in gradients:
        leaf = name.removeprefix(".algorithm.gradient")
        if (correction := f".algorithm.correction{leaf}") in wanted:
            moved = found[f".params{leaf}"] - found[f".algorithm.previous{leaf}"]
            new[correction] = found[name] + moved / lr if lr else np.zeros_like(moved)
    return new


def _remembered(memories: Mapping[str, Arrays], leaves: Mapping[str, Any]) -> Arrays:
    """The memory of a message, which is known by its form.

    With several gossip steps each had its own; what neighbours know is that of the last one.
    """
    found: Arrays = {}
    shapes = {path: x.shape for path, x in leaves.items()}
    for memory in memories.values():
        for inside in ("", "[0]"):  # Beside copies of compressed messages there is a place today.
            named = {f"{inside}{path}": x for path, x in memory.items()}
            found = named if {path: x.shape for path, x in named.items()} == shapes else found
    return found


def _begun(found: Arrays, leaves: Mapping[str, Any]) -> Arrays:
    """The memory of a message that had none: as if the models had been sent all along."""
    begun = {}
    for path, like in leaves.items():
        name = re.sub(r"^(\[\d+\])+", "", path)
        x = found.get(f".params{name}", found.get(f".model_state{name}"))
        if x is not None:
            begun[path] = x if x.ndim == like.ndim else np.repeat(x[:, None], like.shape[1], 1)
    return begun
