"""Scores a stored run of a task, on its own test examples or on other data."""

from ccl_jax import tasks
from ccl_jax.data import splits
from ccl_jax.devices import hosts
from ccl_jax.runs import preparation
from ccl_jax.runs.adapters.tasks import reading
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.storage import formats, site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import scores
from ccl_jax.training.evaluator import Evaluator, Tested


def score(
    run: LoadedRun, agent: int | None, data_dir: str | None
) -> tuple[dict[str, float], int, bool]:
    """Scores one model on its run's test examples, or on all examples of other data.

    Returns:
      The metrics, the number of examples, and whether the data are the run's own.
    """
    config, task = run.config.replace(data_dir=data_dir or run.config.data_dir), run.task
    files = RunDirectory(run.directory)
    dataset = reading.read_again(files, config)
    checksum = dataset.checksum[:12]
    if site_task_file.exists(files):
        settings, _, _, trained_on = site_task_file.read(files)
    else:
        settings, trained_on = files.settings(), files.inputs().get("data", {}).get("examples", "")
    has_changed = trained_on not in ("", checksum)
    # Another site may keep its data under the same path, so only the examples can tell.
    is_own = (
        not (data_dir and has_changed)
        or tasks.profile.beginning_of(dataset) == run.profile.beginning
    )
    if is_own:
        selected = dataset.select(config.split_rules())
        scored = [selected.test]
        for note in (
            splits.describe_leak(selected.train, selected.test) if not task.download else ()
        ):
            hosts.note(f"note: {note}")
        # Other examples give another split, and so does the earlier rule for private runs.
        has_other_split = has_changed and not dataset.train.may_be_random
        if config.dp_epsilon:
            has_other_split = has_changed or not formats.has_current_rules(settings)
        if has_other_split and (selected.test.name == "train" or dataset.is_table):
            raise ValueError(
                f"The task now holds out other examples than when {files.path} was trained, so the "
                "model could be tested on its training examples. Pass the original --data_dir, or "
                "new examples as --inputs."
            )
    else:
        scored = [x for x in dict.fromkeys([dataset.train, dataset.test, dataset.validation]) if x]
    variables, totals = run.predictor.split(run.variables(agent)), []
    tested = Tested(lambda _: run.functions, loss_fn=task.loss_fn)
    with preparation.as_in_training(config):
        for split in scored:
            evaluator = Evaluator(tested, variables, (), split, task.metrics, task.eval_batch_size)
            results = evaluator.of_one(variables)
            totals.append(results.totals(results.of_consensus()))
    values = evaluator.scorer.compute(scores.join(totals), scores.apply_if_defined)
    return values, sum(x.size for x in scored), is_own
