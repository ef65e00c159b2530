"""Records in the run directory how a matrix optimizer treats the parameters of the model."""

from ccl_jax import algorithms
from ccl_jax.runs.preparation import Run


def write_matrix_axes(run: Run) -> None:
    """Writes matrix_axes.txt, if the run's optimizer takes its matrices from the model."""
    settings = algorithms.get(run.config.algorithm).hyperparameters | run.config.hyperparameters()
    if isinstance(settings.get("optimizer"), str):
        settings = algorithms.optimizer_defaults(settings["optimizer"]) | settings
    if "matrix_axes" not in settings or settings["matrix_axes"] == algorithms.FLATTEN:
        return
    (model, variables), inputs = run.problem.learner.whole, run.problem.learner.inputs
    axes = algorithms.trace_matrix_axes(model.train, *variables, inputs)
    run.directory.write_text("matrix_axes.txt", f"{axes.override(settings['matrix_axes'])}\n")
