"""Shows where the settings of a study come from, and finds stated values that have no effect."""

from ccl_jax.network.settings import SPEED_SETTINGS
from experiments._support import recommended_preset
from experiments._support.resolver import Resolved, resolve
from experiments.study.plan import Choices, Study, Tune


def explain(study: Study, choices: Choices | None) -> str:
    """Returns a table of settings and their sources for each method and grid point."""
    parts = []
    for method, cell in study.planned_pairs():
        tuned = {} if choices is None else choices.get((method, study.tuning_cell(cell, method)))
        title = ", ".join([method, *cell]) + (" (tuning is not finished)" if tuned is None else "")
        parts.append(f"{title}\n{study.resolve(method, cell, tuned or {}).explain()}")
    return "\n\n".join([*parts, "All other settings have the defaults of the dataset's command."])


def notes(study: Study) -> list[str]:
    """Returns a sentence for each value that is removed, replaced by a preset, or used by no run."""
    runs = _resolve_all(study)
    used = {
        (x.layer.source, x.key)
        for run in runs
        for x in (*run.values.values(), *run.replaced)
        if run.is_effective(x)
    }
    # A dataset or a flag replaces a global setting on purpose.
    intended = resolve(study.layers).replaced
    sentences = [note for run in runs for note in run.notes]
    for run in runs:
        for old in run.replaced:
            new = run.values.get(old.key)
            if new is None or run.is_effective(old) or old.layer.is_preset or old in intended:
                continue
            if new.layer.is_preset:
                sentences.append(f"{old} from {old.layer.source} is replaced by a preset.")
            elif (old.layer.source, old.key) not in used:
                sentences.append(f"{old} from {old.layer.source} is replaced in every run.")
        if (entry := run.values.get("baseline")) and entry.value:
            sentences.append(
                f"baseline from {entry.layer.source} has no effect in a study. Add the baseline "
                "to [methods]."
            )
    if study.tune is not None:
        sentences += [
            f"{method} is not tuned, so its tune.options and tune.ranges are not used."
            for method in (*study.tune.options, *study.tune.ranges)
            if not study.tuned(method)
        ]
        sentences += _notes_on_relative_rates(study, study.tune)
        sentences += _notes_on_replaced_speeds(runs)
    return list(dict.fromkeys(sentences))


def _notes_on_replaced_speeds(runs: list[Resolved]) -> list[str]:
    """An option applies at all grid points, so its speeds can make different networks equal."""
    return [
        f"{new} from {new.layer.source} replaces {old} from {old.layer.source}. If the speeds must "
        "differ between grid points, give each network its own [data.NAME] table with its own options."
        for run in runs
        for old in run.replaced
        if old.key in SPEED_SETTINGS and old.layer.source.startswith(("axes.", "overrides."))
        if (new := run.values[old.key]).layer.source.startswith("tune.options.")
        if not run.is_effective(old)
    ]


def _notes_on_relative_rates(study: Study, tune: Tune) -> list[str]:
    """The preset `recommended` has relative or absolute rates, which differ by a factor of ten."""
    sentences = []
    for method, cell in study.planned_pairs():
        source, tuned_at = tune.same_lr.get(method, method), study.tuning_cell(cell, method)
        presets = (study.preset(method, cell), study.preset(source, tuned_at))
        if not study.tuned(source) or recommended_preset.NAME not in presets:
            continue
        is_relative = recommended_preset.is_relative(study.resolve(source, tuned_at, {}).settings)
        if is_relative and not tune.multiples:
            sentences.append(
                f"For {source}, the rates in tune.lr are relative to the weights (the preset's rate is "
                f"{recommended_preset.RELATIVE['lr']}). For absolute rates, set lr in the method."
            )
        for option in tune.options.get(method, [""]):
            used = study.resolve(method, cell, {"option": option}).settings
            if recommended_preset.is_relative(used) != is_relative:
                sentences.append(
                    f"{', '.join(filter(None, [method, *cell, option]))} uses the learning rates of "
                    f"{', '.join([source, *tuned_at])}, but only one of the two is relative to the "
                    "weights. Set the hparam relative_step for both, or tune them separately."
                )
    return sentences


def _resolve_all(study: Study) -> list[Resolved]:
    """Resolves every method at every grid point, with examples of the values that tuning sets."""
    runs = []
    for method, cell in study.planned_pairs():
        trials = study.example_trials(method, cell)
        if study.tune is not None and study.tune.multiples and study.tuned(method):
            trials = [*trials, {}]  # The method's own rate is the basis of its grid.
        runs += [study.resolve(method, cell, trial) for trial in trials]
    return runs
