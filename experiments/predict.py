"""Evaluates a trained run on its test set, or applies it to your own images or arrays.

    python -m experiments.predict --run=DIR
    python -m experiments.predict --run=DIR --images=FOLDER --output=classes.csv
    python -m experiments.predict --run=DIR --inputs=new.csv --output=predictions.csv

The first command prints the accuracy of each agent, recall and precision by class, and the confusion
matrix. It also draws the matrix and the twelve most confident mistakes. The second writes the file
name, class and probability of each image. Without --output they are printed; for more than 100 images,
a terminal shows only the count per class. Images are resized, cropped to their centre and converted to
the colours of the training images, and each conversion is reported. The default model is the consensus
model, the mean of all agents' models. --agent=personal:K selects the personal model of agent K. For the
directory of a site report, the command uses the final models: --agent=SITE selects a site's model,
--agent=personal:SITE its personal model, and --agent=alone:SITE the one that it trains alone.

For a run of a task, the first command prints the task's metrics. The third applies its model to the
rows of a table, or to arrays in an npz file, and writes a CSV or npz file. The tasks "tabular" and
"text" also score a table that has labels, and "tabular" writes an HTML report on it.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, TextIO

import jax
import numpy as np
from absl import flags

from ccl_jax import plots
from ccl_jax._core import csv_rows, tables
from ccl_jax.models import finetuning
from ccl_jax.runs import api
from ccl_jax.runs.adapters.images import ImageProblem, in_memory, stored_data
from ccl_jax.runs.config import IN_MEMORY
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.preparation import building, run_inputs
from ccl_jax.runs.reporting.statistics import accuracy_interval
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.runs.summary import describe_test_images, text_table
from ccl_jax.sites.images import description as site_description
from experiments import shown, trained
from experiments._support import commands, site_models, task_models
from experiments.shown import Shown

MISTAKES = 12
MOST_ROWS = 100  # Images of which a terminal shows a row each.


class Predictions(NamedTuple):
    """What models say of images.

    Attributes:
      classes: `[n]` of the chosen model.
      probabilities: `[n]` of these.
      seen: `[n]` bool, False where an image could not be read.
      by_agent: `[agents, n]` classes of every agent's model; `[0, n]` where they were not asked.
      inverted: How many look like negatives of the run's images (`shown.inverted`).
    """

    classes: np.ndarray
    probabilities: np.ndarray
    seen: np.ndarray
    by_agent: np.ndarray
    inverted: int = 0


def predict(run: LoadedRun, images: Shown, agent: int | None, everybody: bool) -> Predictions:
    """Shows images to a model, and to all agents' if `everybody` is asked."""
    number, agents = len(images.names), run.config.agents if everybody else 0
    classes, probabilities = np.zeros(number, int), np.zeros(number)
    by_agent, inverted = np.zeros((agents, number), int), 0
    # With a frozen backbone the other models cost almost nothing, and this way shows progress.
    needs_all_models = everybody or run.config.train == finetuning.HEAD
    for indices, pixels in images.chunks():
        inverted += int(shown.inverted(pixels, run.dataset).sum())
        if needs_all_models:
            consensus, of_agents = run.logits_of_all_agents(pixels)
            logits = consensus if agent is None else of_agents[agent]
            by_agent[:, indices] = of_agents[:agents].argmax(axis=-1)
        else:
            logits = np.asarray(run.logits(pixels, agent))
        # From the logits, as in training: probabilities of 1 may be equal where those are not.
        classes[indices] = logits.argmax(axis=-1)
        said = np.asarray(jax.nn.softmax(logits))
        probabilities[indices] = said[np.arange(len(said)), classes[indices]]
    seen = ~np.isin(np.arange(number), list(images.left_out))
    return Predictions(classes, probabilities, seen, by_agent, inverted)


def report(run: LoadedRun, images: Shown, found: Predictions, whose: str) -> str:
    """Accuracy in total and by agent, recall and precision by class, and the confusion matrix."""
    names, labels = run.dataset.class_names, images.labels[found.seen]
    counts = confusion(run, images, found)
    correct = found.classes[found.seen] == labels
    groups = None if images.groups is None else images.groups[found.seen]

    def interval(chosen: np.ndarray) -> str:
        low, high = accuracy_interval(correct[chosen], None if groups is None else groups[chosen])
        return f"[{100 * low:.1f}, {100 * high:.1f}]"

    tested = np.flatnonzero(counts.sum(axis=1))
    balanced = np.mean(counts.diagonal()[tested] / counts.sum(axis=1)[tested])
    when = "" if run.row is None else f" (epoch {run.row['epoch']})"
    parts = [
        f"{run.config.label}, {whose}, step {run.step}{when}: {correct.sum()} of {len(labels)} "
        f"{images.description} are classified correctly, {_percent(correct.sum(), len(labels))}\n"
        f"95% interval: {interval(np.full(len(labels), True))}; balanced accuracy: {balanced:.2%}"
    ]
    if len(found.by_agent):
        hits = (found.by_agent[:, found.seen] == labels).sum(axis=1)
        rows = [[str(k), str(n), _percent(n, len(labels))] for k, n in enumerate(hits)]
        parts.append(text_table(("agent", "correct", "accuracy on the same images"), rows))
    rows = []
    for k in tested:
        wrong = np.where(np.arange(len(names)) == k, 0, counts[k])
        most = f"{names[wrong.argmax()]} ({wrong.max()})" if wrong.any() else ""
        total = counts[k].sum()
        recall, precision = (
            _percent(counts[k, k], total),
            _percent(counts[k, k], counts[:, k].sum()),
        )
        rows.append([names[k], str(total), recall, interval(labels == k), precision, most])
    header = ("class", "images", "recall", "95% interval", "precision", "most often mistaken for")
    parts.append(text_table(header, rows))
    if len(names) <= plots.MOST_CLASSES:
        rows = [[name, *map(str, row)] for name, row in zip(names, counts.tolist(), strict=True)]
        parts.append(text_table(("true class / predicted", *names), rows))
    return "\n\n".join(parts)


def confusion(run: LoadedRun, images: Shown, found: Predictions) -> np.ndarray:
    """`[classes, classes]` numbers of images, by true and by predicted class."""
    counts = np.zeros((run.dataset.num_classes, run.dataset.num_classes), int)
    np.add.at(counts, (images.labels[found.seen], found.classes[found.seen]), 1)
    return counts


def surest_mistakes(run: LoadedRun, images: Shown, found: Predictions) -> list[plots.Mistake]:
    """The most confident ones, at most `MISTAKES`."""
    wrong = np.flatnonzero(found.seen & (found.classes != images.labels))
    chosen = wrong[np.argsort(-found.probabilities[wrong], kind="stable")][:MISTAKES]
    names = run.dataset.class_names
    return [
        plots.Mistake(
            image / run.dataset.scale,
            names[images.labels[k]],
            names[found.classes[k]],
            float(found.probabilities[k]),
            str(images.names[k]),
        )
        for k, image in zip(chosen, images.read(chosen) if len(chosen) else (), strict=True)
    ]


def class_counts(run: LoadedRun, found: Predictions) -> str:
    """How many images were given each class, as text."""
    classes, counts = np.unique(found.classes[found.seen], return_counts=True)
    names = [run.dataset.class_names[k] for k in classes]
    return text_table(("class", "images"), list(zip(names, map(str, counts), strict=True)))


def write_csv(file: TextIO, run: LoadedRun, images: Shown, found: Predictions) -> None:
    """A line for each image: file, class, probability, and its true class where that is known."""
    names, known = run.dataset.class_names, images.labels is not None
    rows = [["file", "class", "probability", *(["label"] if known else [])]]
    for k in np.flatnonzero(found.seen):
        true = [names[images.labels[k]]] if known else []
        said = (names[found.classes[k]], f"{found.probabilities[k]:.6f}")
        rows.append([images.names[k], *said, *true])
    csv_rows.write(file, rows)


def draw(
    run: LoadedRun, images: Shown, found: Predictions, whose: str, files: tuple[Path, Path]
) -> None:
    """Draws the confusion matrix and the most confident mistakes, and prints their files."""
    title = f"{run.config.label} on {run.config.data_name}, {whose}, step {run.step}"
    with plots.attempt(files[0]):
        files[0].parent.mkdir(parents=True, exist_ok=True)
        counts = confusion(run, images, found)
        plots.confusion(counts, run.dataset.class_names, files[0], title)
        print(f"confusion matrix: {files[0]}")
    with plots.attempt(files[1]):
        if mistakes := surest_mistakes(run, images, found):
            plots.mistakes(mistakes, files[1], title)
            print(f"most confident mistakes: {files[1]}")
        else:
            files[1].unlink(missing_ok=True)  # Of an earlier state of the run.


def main(argv: Sequence[str] | None = None) -> int:
    """Reads the flags; returns the exit code."""
    values = trained.define(
        f"{trained.CONSENSUS} (the mean of all agents), an agent's number, {site_models.HELP}"
    )
    values.define_texts(
        images="images to classify: an image, a folder of images, a folder with one subfolder per "
        "class, a .npz file or a table; default: the run's test set",
        inputs="for a task: a CSV, Excel or Parquet file with named columns, or an npz file with the "
        "array `inputs` or with one array per key of the inputs; default: the run's test set",
        output="CSV file to write, or for a task also an npz file; figures are saved in the same folder",
        data_dir="dataset directory, if the data have moved; for a task, also the data of a site that "
        "did not train, which are scored as a whole",
    )
    text = "for a task: refuse --inputs that are far from the training data"
    flags.DEFINE_bool("check_scale", True, text, flag_values=values)

    def body() -> None:
        output = None if values.output is None else commands.output(values.output)
        selection, own = site_models.select(values), values.images
        run = selection.run
        if run.config.task is not None:
            _predict_with_task(run, selection.agent, values, output)
            return
        if values.inputs:
            raise ValueError(f"{run.directory} is a run on images. Replace --inputs by --images.")
        if selection.is_final and not own:
            raise ValueError(
                f"The final models of {values.run} were trained on all images, so they have no test "
                "set; report.txt estimates their accuracy. Pass new images as --images=FOLDER."
            )
        if in_memory.has_float_inputs(run.config, run.dataset):
            raise ValueError(
                f"{run.directory} was trained on float arrays, whose preprocessing is not stored. "
                "Preprocess the images in the same way, and call ccl_jax.load_run(DIR).predict(images)."
            )
        if own:
            images = shown.given(Path(own), run.dataset, run.config.label_column)
        else:
            images = _test_set(run, values.data_dir)
        _show(selection, images, bool(own), output)
        if not own:
            _note_other_agents_data(run)

    return commands.run(body, values, argv, __doc__)


def _predict_with_task(
    run: LoadedRun, agent: int | None, values: commands.FlagValues, output: Path | None
) -> None:
    if values.images or (output and not values.inputs):
        raise ValueError(
            f"{run.directory} is a run of the task {run.task.name}, which predicts only for given "
            "inputs. Pass them as --inputs=FILE, or omit --output and --images to get its scores."
        )
    given, reads_tables = values.inputs, bool(run.table or run.text)
    if not given:
        report, is_own = task_models.score(run, agent, values.data_dir)
        if is_own or run.label is None:
            print(report)
            _note_other_agents_data(run)
            return
    path = Path(given or values.data_dir).expanduser()
    if output is not None and output.resolve() == path.resolve():
        raise ValueError(f"--output would overwrite {given}. Choose another file.")
    unsuitable = (".parquet", *tables.WORKBOOKS, *[".npz"] * reads_tables)
    if output is not None and output.suffix.lower() in unsuitable:
        raise ValueError(f"The predictions are written as CSV. Pass --output={output.stem}.csv.")
    if reads_tables:
        from experiments._support import table_predictions  # Arrow starts threads when imported.

        table_predictions.predict(run, path, agent, output, values.check_scale)
    else:
        is_table = path.name.lower().endswith(
            (".csv", ".tsv", ".gz", ".parquet", *tables.WORKBOOKS)
        )
        inputs, ids = (
            run.inputs_of_table(path) if is_table else (task_models.read_inputs(run, path), {})
        )
        if values.check_scale:
            run.profile.check_scale(inputs)
        task_models.write_predictions(task_models.predict(run, inputs, agent), ids, output)
    if output is not None:
        print(f"outputs of the {run.model_name(agent)}: {output}")
    if note := task_models.scaling_note(run):
        print(f"note: {note}", file=sys.stderr)


def _note_other_agents_data(run: LoadedRun) -> None:
    """A personal model looks worse on the whole test set than on the data for which it is meant."""
    if run.is_personal and run.site is None and run.config.agents > 1:
        print(
            "note: These scores cover the test data of all agents, but a personal model is adapted to "
            f"the data of one. The personal_* entries in {run.directory / 'summary.json'} have the "
            "scores on each agent's own data, if it has any.",
            file=sys.stderr,
        )


def _test_set(run: LoadedRun, data_dir: str | None) -> Shown:
    # Earlier releases stored the default dataset's name for a run on arrays.
    if run.config.dataset == IN_MEMORY or in_memory.names_other_data(run.config, run.dataset.name):
        raise ValueError(
            f"{run.directory} was trained on arrays in memory, so its test images are not stored. Pass "
            "--images with a folder of images or a .npz file."
        )
    config = run.config if data_dir is None else run.config.replace(data_dir=data_dir)
    directory, has_same_split = RunDirectory(run.directory), True
    if directory.own_agents() is None:
        problem = ImageProblem.of(api.make_request(config, directory))
        # The stored checksum covers the partition, so the images are divided as for resuming.
        divided, data = building.divide_as_stored(directory)(config.replace(resume=True), problem)
        dataset, has_same_split = data.dataset, run_inputs.has_same_split(directory, divided, data)
    else:
        dataset = site_description.load(config, run.dataset.class_names, run.site is not None)
    stored_data.check_test_set(config, directory, dataset, has_same_split)
    images = shown.test_set(dataset, run.dataset, config.max_unreadable)
    images.description = describe_test_images(config)
    if directory.own_agents() is not None and config.agents > 1 and run.site is None:
        images.description = "test images of all sites"
    return images


def _show(
    selection: site_models.Selection, images: Shown, are_own: bool, output: Path | None
) -> None:
    """Prints, draws and writes what a model says of images, the user's own or the test set."""
    run, agent = selection.run, selection.agent
    in_detail = images.labels is not None and (not are_own or output is not None)
    found = predict(run, images, agent, everybody=in_detail)
    number, notes = int(found.seen.sum()), images.notes()
    if are_own and 2 * found.inverted > number:
        notes.append(
            f"{found.inverted} of {number} images are dark on a light background, but "
            f"{run.dataset.name} is light on dark. Invert them first, for example with "
            "PIL.ImageOps.invert."
        )
    if in_detail:
        whose = selection.description or run.model_name(agent)
        print(report(run, images, found, whose), end="\n\n")
        ending = "" if agent is None else f"-agent-{agent}"
        ending = f"-personal{ending}" if run.is_personal else ending
        place = lambda what: (
            run.directory / "figures" / f"{what}{ending}.png"
            if output is None
            else output.with_name(f"{output.stem}-{what}.png")
        )
        draw(run, images, found, whose, (place("confusion"), place("mistakes")))
    elif images.labels is not None:
        right = int((found.classes == images.labels)[found.seen].sum())
        notes.append(
            f"accuracy {_percent(right, number)} ({right} of {number} {images.description}); "
            "--output=FILE.csv adds tables and figures"
        )
    if output is not None:
        with commands.new_text(output) as file:
            write_csv(file, run, images, found)
        print(f"class of each image: {output}")
    elif are_own and number > MOST_ROWS and sys.stdout.isatty():
        print(class_counts(run, found))
        notes.append("pass --output=FILE.csv to save the predicted class of each image")
    elif are_own:
        write_csv(sys.stdout, run, images, found)
    for note in notes:
        print(f"note: {note}", file=sys.stderr)


def _percent(part: int, whole: int) -> str:
    return f"{100 * part / whole:.2f}%" if whole else "none"


if __name__ == "__main__":
    sys.exit(main())
