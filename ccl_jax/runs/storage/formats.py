"""The numbered formats of run directories and study records, and their migrations to the current one.

No other module compares a format number. `made_with` holds the format; without it, the format is
recognised by the contents. So is that of a checkpoint, because a resumed run keeps some older ones.
Files are migrated in memory and stay as they are on disk, and every run continues under the current
rules. A change to what is stored takes the next number and adds its migration here.
"""

import datetime
import re
import zlib
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from ccl_jax import privacy
from ccl_jax.runs.inputs.comparison import IN_SCRIPT, digest, is_built_in

FORMAT = 15

PRIVACY_DEFAULTS = {"dp_delta": 1e-5, "dp_unit": "image", "dp_secret": False}
"""The values of the privacy settings that were not passed, up to format 8. Format 9 stores None."""

# Up to format 8, these were only remarks in the statement of a run that was marked as private.
_PRIVACY_GAPS = {
    "This excludes the earlier run": privacy.UNPROTECTED_START,
    "the task computes exact statistics": privacy.EXACT_SUMS,
}

FILES_WITH_INPUTS = ("frozen.json", "inputs.json")
"""Up to format 14, these files of a run directory held further checksums of its inputs."""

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


def has_current_rules(stored: Mapping[str, Any]) -> bool:
    """Whether a run was started with today's rules for reading, splitting and training."""
    return of(stored) >= 9


def separates_all_copies(stored: Mapping[str, Any]) -> bool:
    """Whether a run also separates copies among floats and between domains, as since format 11."""
    return of(stored) >= 11


def has_own_site_trainer(stored: Mapping[str, Any]) -> bool:
    """Whether a run of `experiments.site` needs the trainer that images had up to format 12.

    That trainer wrote a config.json at real sites, with the number of the site as `process_id`.
    """
    return stored.get("process_id") is not None


def has_joint_report(preprocessing: Mapping[str, Any]) -> bool:
    """Whether the sites of a run on tables pool their scores at its end, as since format 14."""
    return "survival" in preprocessing


def task(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Migrates task.json. Up to format 10, the split of a task ignored copies."""
    return {"separates_copies": False, **stored}


def settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Migrates the content of config.json."""
    migrated = {**stored, **implied_settings(stored, stored)}
    migrated.pop("pack_seeds", None)  # It had no effect on a run.
    migrated.pop("dp_share_scores", None)  # Up to format 12, real sites could send test scores.
    if "made_with" in stored:
        migrated["made_with"] = _made_with(stored)
    if stored.get("dp_epsilon") is None:
        return migrated | dict.fromkeys(PRIVACY_DEFAULTS.keys() & stored.keys())
    return PRIVACY_DEFAULTS | migrated  # The run may be older than some of these settings.


def implied_settings(stored: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the changes to the `given` settings without which they would not mean the stored run.

    Up to format 3, Muon flattened every parameter, which determines the form of its state.
    """
    hparam, flatten = tuple(given.get("hparam", ())), "matrix_axes=flatten"
    is_muon = given.get("algorithm") in ("muon", "demuon") or "optimizer=muon" in hparam
    if of(stored) < 4 and is_muon and flatten not in hparam:
        return {"hparam": [*hparam, flatten]}
    return {}


def _made_with(stored: Mapping[str, Any]) -> dict[str, Any]:
    made = dict(stored["made_with"])
    if "inputs" not in made:
        made["inputs"] = _take_inputs(made, of(stored))
    if of(stored) < 9 and stored.get("dp_epsilon") is not None:
        made["budget_shares"] = 1  # Every agent with images of a patient spent the whole budget.
    return made


def _take_inputs(made: dict[str, Any], format: int) -> dict[str, Any]:
    """Moves the checksums out of `made_with`, where each kind had its own entry up to format 14."""
    data, pretrained = dict(made.pop("data", {})), dict(made.pop("pretrained", {}))
    if format < 8:  # The names in a table of links were numbered by row.
        data.pop("links", None)
    if "weights" in data:
        pretrained["weights"] = data.pop("weights")
    functions = dict(made.pop("objects", {}))
    if "forward" in made:
        functions["model"] = made.pop("forward")
    versions = {"versions": f"format-{format}"} if functions else {}
    entries = {"data": data, "pretrained": pretrained, "functions": functions | versions}
    for name, checksum in made.pop("method_code", {}).items():
        component, in_script, _ = name.partition(" in the script")
        entries[component] = {"definition": IN_SCRIPT * bool(in_script) + checksum}
    return {name: parts for name, parts in entries.items() if parts}


def inputs(made_with: Mapping[str, Any], files: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the record of a run's inputs, given the content of its `FILES_WITH_INPUTS` by name."""
    record = dict(made_with.get("inputs", {}))
    if made_with.get("format", 1) >= 15:  # A run that failed to start may have left such files.
        return record
    for name, parts in files.get("inputs.json", {}).items():
        record[name] = record.get(name, {}) | parts
    if weights := files.get("frozen.json", {}).get("closed_over"):
        record["weights closed over"] = {"projections": weights["projections"]}
        record[f"weights closed over on {weights['machine']}"] = {"values": weights["checksum"]}
    return record


def with_own_files(
    recorded: Mapping[str, Any], made_with: Mapping[str, Any], components: Mapping[str, Any]
) -> dict[str, Any]:
    """Adds the user's files to the inputs that `components` lists them for.

    Up to format 14, `made_with` had the checksums of their bytes, without their components.
    """
    files, record = made_with.get("own_code", {}), dict(recorded)
    for name, parts in components.items():
        known = {part: files.get(part, files.get(part.rpartition("/")[2])) for part in parts}
        if own := {part: x for part, x in known.items() if x and not is_built_in(part)}:
            record[name] = own | record.get(name, {})
    return record


def checksums_prove_split(stored: Mapping[str, Any]) -> bool:
    """Whether a run without a manifest has the same test images if its checksums are unchanged.

    Format 3 added a checksum of the images in memory. Any other checksum covers only the labels, which
    different splits of a folder share, but the rules for reading folders last changed in format 6.
    """
    recorded = stored.get("made_with", {}).get("inputs", {})
    return of(stored) >= 6 or "images" in recorded.get("data", {})


def guarantee(stored: Mapping[str, Any]) -> "privacy.Guarantee":
    """Migrates a privacy statement; raises TypeError if it has other entries."""
    stated = privacy.Guarantee(**stored)
    for remark, reason in _PRIVACY_GAPS.items():
        if stated.private and remark in stated.statement:
            return privacy.not_private(stated._replace(statement=""), reason)
    return stated


def progress(value: Mapping[str, Any]) -> dict[str, Any]:
    """Migrates the content of progress.json. Format 1 had a fixed pair of feature losses."""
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


def site_speed(value: Mapping[str, Any]) -> dict[str, Any]:
    """Migrates a site's speed in the roster. Format 9 also stored limits for its batch size."""
    return {name: x for name, x in value.items() if name not in ("per_step", "min_sites")}


def site_sum(value: Mapping[str, Any]) -> dict[str, Any]:
    """Migrates a stored sum. Format 9 did not record whether it is exact, so it counts as such."""
    return {"is_exact": True, **value}


def ledger_entry(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a line of a site's ledger, which exists since format 10."""
    of(stored)  # Raises for a later format.
    return {name: x for name, x in stored.items() if name != "made_with"}


# The keys of program.json were phrases of error messages before format 6.
_PROGRAM_KEYS = {
    "the kind of program": "program",
    "the algorithm": "algorithm_name",
    "the graph": "graph",
    "the form of a batch": "batch_form",
    "the list of shared values": "shared_names",
    "the use of validation": "has_validation",
    "the validation data": "validation_data",
    "the list of parameters": "parameter_names",
    "the dtypes of the parameters": "parameter_dtypes",
    "one of the frozen parameters": "frozen_parameters",
    "the initial model state": "initial_model_state",
    "the initial model of another site": "initial_models",
    "the random key": "random_key",
    "the initial optimizer state": "initial_optimizer_state",
    "the form of the optimizer state": "optimizer_state_form",
    "the model's computation": "model_function",
    "the learning rate": "rate_function",
    "the Optax optimizer": "optimizer_function",
    "the whole step, with its hyperparameters,": "step_function",
    "the whole step, with its optimizer and hyperparameters,": "step_function",
}


def site_program(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Migrates the program.json of `train_at_site`."""
    found = of(stored)
    program = {"covers_all_sites": found == 4, **stored}
    if "the kind of program" not in stored.get("settings", ()):
        return program
    settings, computations, local = (
        {_program_key(phrase): value for phrase, value in stored.get(section, {}).items()}
        for section in ("settings", "computations", "local")
    )
    unknown = [key for key in ("initial_models", "validation_data") if key not in settings | local]
    if found == 4:
        unknown += ["parameter_dtypes", "frozen_parameters", "optimizer_state_form"]
    defaults = dict.fromkeys(["validate_every", "early_stopping", "share_validation"]) | {
        "has_validation": False,
        "validation_metrics": [],
        "best_metric": "loss",
        "best_mode": "min",
    }
    changes = stored.get("changes", [])
    return program | {
        "settings": defaults | settings,
        "computations": computations,
        "local": local,
        "unknown": unknown,
        "changes": [x | {"changed": list(map(_program_key, x["changed"]))} for x in changes],
    }


def _program_key(phrase: str) -> str:
    one = re.fullmatch("the initial parameter (.*)", phrase)
    several = re.fullmatch("one of the initial parameters from (.*) to (.*)", phrase)
    if match := one or several:
        return "initial_parameters:" + "..".join(match.groups())
    return _PROGRAM_KEYS.get(phrase, phrase)


def site_validation(row: Mapping[str, Any], has_plain_loss: bool) -> dict[str, Any]:
    """Migrates the validation in best.npz.

    Format 5 stored means instead of sums, and its loss ignored class weights and label smoothing.
    """
    if "pooled" in row:
        return dict(row)
    sites = {}
    for site, entry in row["sites"].items():
        if entry and (weight := entry["weight"]):
            sums = {
                name: [[mean and mean * weight, weight, 0.0]] * 2
                for name, mean in entry["means"].items()
                if name != "loss" or has_plain_loss
            }
            sites[site] = {"sums": sums, "class_metrics": {}}
    return {"step": row["step"], "sites": sites, "pooled": {}}


def site_checkpoint(stored: Mapping[str, Any], step: int) -> dict[str, Any]:
    """Returns the notes in the site.json of a site's checkpoint.

    Up to format 12, sites saved at different steps and repeated them from stored messages. Equal steps
    fit together only if all sites had the same partners, so one that has missed any gets its own point.
    """
    notes = stored["notes"]
    if stored.get("format", 6) >= 13:
        return dict(notes)
    absences, stop = notes.get("absences", {}), notes.get("stop", {})
    history = notes.get("group", {}).get("history", [])
    changes = [x for x in history if x["step"] < step and (x["sites"] or x["links"])]
    has_gaps = absences.get("missed") or absences.get("skipped")
    past = [changes, *([absences, notes.get("traffic")] if has_gaps else [])]
    view = -1 - zlib.crc32(repr(past).encode())
    dropped = ("unrecorded_links", "sites_with_other_consensus")
    report = {key: x for key, x in notes.get("report", {}).items() if key not in dropped}
    return {
        "run_id": notes.get("run_id"),
        "point": [] if notes.get("result_from") else [step, view if step else 0],
        "history": history,
        "has_common": True,
        "released": notes.get("released", -1),
        "planned_steps": stop.get("planned_steps", 0),
        "stop_at": stop.get("step", 0),
        "restorations": absences.get("restorations", 0),
        "traffic": notes.get("traffic", {}),
        "report": report and {"restored_models": {}, **report},
        "result_from": notes.get("result_from"),
    }


def salt_of_workdir(entry: Mapping[str, Any]) -> str:
    """Returns the salt in the HMAC of a site's directory, which entries have only up to format 12."""
    return entry["salt"] if entry.get("format", 6) < 13 else ""


def arrays(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """Migrates the arrays of a checkpoint, by name.

    The leaves of a state of the same run are `wanted`, for their names and shapes.
    """
    if ".memory.fresh" in wanted and ".memory.fresh" not in found:
        found = _d2(_named_memory(found, wanted), wanted)
    return _with_remainders(_with_contacts(_with_laps(found, wanted), wanted), wanted)


def frozen_params(found: Arrays, names: Iterable[str]) -> Arrays:
    """Returns one copy of frozen parameters from a checkpoint that has one for each agent.

    Runs of tasks stored them in this way before there was frozen.npz. A parameter that differs between
    the agents was not frozen, and is omitted.
    """
    stacked = {name: found[name] for name in names if name in found}
    return {name: x[0] for name, x in stacked.items() if all(np.allclose(y, x[0]) for y in x)}


def without_frozen(found: Arrays, wanted: Mapping[str, Any], names: Iterable[str]) -> Arrays:
    """Removes the `frozen_params` from a checkpoint."""
    if not (frozen := frozen_params(found, names)):
        return found
    # The rounding errors of 16-bit parameters were numbered among all parameters.
    prefix = ".kept['rounding']["
    old, new = (
        sorted((name for name in x if name.startswith(prefix)), key=lambda name: (len(name), name))
        for x in (found, wanted)
    )
    renamed = dict(zip(old, new, strict=False))
    return {renamed.get(name, name): x for name, x in found.items() if name not in frozen}


def _with_remainders(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """Up to format 10, only tasks kept the rounding errors of 16-bit parameters."""
    names = [name for name in wanted if name.startswith(".kept['rounding'][")]
    if any(name.startswith(".kept['rounding'][") for name in found):
        return found
    return {name: np.zeros(wanted[name].shape, np.float32) for name in names} | found


def _with_contacts(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """Up to format 8, a run with over 256 agents followed the faults of all pairs, not of neighbours.

    The outages that are under way at its checkpoint end early.
    """
    chains = [name for name in wanted.keys() & found.keys() if name.startswith(".memory.faults.")]
    wider = [name for name in chains if found[name].shape[1] > max(256, wanted[name].shape[1])]
    return found | {name: np.zeros(wanted[name].shape, bool) for name in wider}


def _with_laps(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """Format 7 counted asynchronous times in coarser ticks if the agents' speeds differ widely.

    The pending events keep their order and their numbers of ticks, so they happen sooner, once.
    """
    laps = [name for name in wanted if name.startswith(".algorithm") and ".laps[" in name]
    return {name: np.zeros(wanted[name].shape, np.int32) for name in laps} | found


def _named_memory(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """Format 1 kept the memory of the network by the order of the calls, instead of by name."""
    memories: dict[str, Arrays] = {}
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
    return new


def _d2(found: Arrays, wanted: Mapping[str, Any]) -> Arrays:
    """In format 1, D2's state was x, u and eta of the last step in all of its forms but one.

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


def recency(record: Mapping[str, Any]) -> tuple[bool, bool, float]:
    """Orders a study's records of one run by their content, because copying changes file times."""
    return "inputs" in record, of(record) > 1, finished(record)


def finished(record: Mapping[str, Any]) -> float:
    """Returns the time of a record. Before format 7, it is the first moment of its date anywhere."""
    made_with = record.get("made_with", {})
    if "finished" in made_with:
        return made_with["finished"]
    date = made_with.get("date", "1970-01-01")
    return datetime.datetime.fromisoformat(f"{date}T00:00+14:00").timestamp()


def has_inputs(stored: Mapping[str, Any]) -> bool:
    """Whether a study records the inputs of a run with this config.json, as since format 6."""
    return of(stored) >= 6


def is_earlier(record: Mapping[str, Any]) -> bool:
    """Whether a record states an earlier format, although its version may be the current one."""
    return record.get("made_with", {}).get("format", FORMAT) < FORMAT


def record_inputs(record: Mapping[str, Any], first: Mapping[str, Any]) -> dict[str, Any]:
    """Completes the inputs of a study's record with the first ones that the study has measured.

    Up to format 7, a record may lack the package's code. Up to format 5, it has only the user's files.
    """
    if "inputs" not in record:
        own = with_own_files({}, record.get("made_with", {}), first)
        return {name: parts | own.get(name, {}) for name, parts in first.items()}
    completed = dict(record["inputs"])
    for name, parts in first.items():
        if built_in := {part: x for part, x in parts.items() if is_built_in(part)}:
            completed[name] = completed.get(name, {}) | built_in
    return completed


def key_of_kept_run(record: Mapping[str, Any], recorded: Any, components: Any) -> str:
    """Up to format 14, plan.json kept a run for one version of all its components."""
    return digest([record["id"], recorded, components])


def equivalent_settings(
    record: Mapping[str, Any], variants: list[dict[str, Any]]
) -> list[dict[str, Any]]:
    """Adds to the possible settings of a record those that would give the same result.

    Format 1 had other defaults for how often to evaluate.
    """
    if of(record) > 1:
        return variants
    return variants + [{k: x for k, x in each.items() if k != "eval_every"} for each in variants]


def had_uniform_weights(format: int) -> bool:
    """Whether the defaults in a format were uniform mixing weights and a gossip rate of 1."""
    return format < 9
