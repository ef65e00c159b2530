"""Tries the untrained model on the examples, if these can be outside the range of the model or loss.

Training would report such an example as a divergence, although no learning rate can avoid it.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Iterator

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax.data.examples import Examples
from ccl_jax.runs.preparation._run import Run
from ccl_jax.training import initial_state
from ccl_jax.training.evaluation import Untrained
from ccl_jax.training.library import bad_data
from ccl_jax.training.scorer import Variables, at_once

# A gradient is worth three forward passes, so this share of the samples costs 5% of training.
_CHECKED_SHARE = 0.15
# Examples with so many bytes of activations take about a second, and are checked in any run.
_CHEAP_BYTES = 2 << 30

# The size of a first update, which moves parameters away from special values such as 0.
_PERTURBATION = 1e-3


def checked(run: Run) -> Run:
    """Returns the run with the metrics of its untrained model. Raises ValueError for a bad example."""
    if (variables := run.problem.untrained_variables()) is None:
        return run
    with blaming(f"The {run.problem.subject} cannot be trained"):
        bad_example = _in_training_set(run, variables) or _with_huge_value(run, variables)
    if bad_example and run.config.on_divergence != "skip":
        raise ValueError(bad_example)
    if bad_example:
        note = f"{bad_example} With --on_divergence=skip, every step that draws this example is skipped."
        data = dataclasses.replace(run.data, notes=(*run.data.notes, note))
        run = dataclasses.replace(run, data=data)
    try:
        return dataclasses.replace(run, untrained=_evaluate(run, variables))
    except ValueError as error:
        bad_example = None
        with contextlib.suppress(Exception):  # The model may not accept the test examples at all.
            bad_example = _in_test_set(run, variables)
        if bad_example is None:
            raise
        raise ValueError(bad_example) from error


def explain_divergence(run: Run, positions: np.ndarray) -> str | None:
    """Returns a message if the loss or the gradient fails on one of these training examples."""
    if (variables := run.problem.untrained_variables()) is None:
        return None
    test = bad_data.loss_test(run.parts, _near(variables), is_training=True, with_gradient=True)
    train, batch_size = run.problem.train, run.data.padded_batch_size
    return _search(run, "loss or gradient", test, train, positions, batch_size)


@contextlib.contextmanager
def blaming(problem: str) -> Iterator[None]:
    """Turns any error of the user's functions into a ValueError that begins with the problem."""
    try:
        yield
    except Exception as error:
        kind = "" if type(error) is ValueError else f"{type(error).__name__}: "
        first_paragraph = " ".join(str(error).strip().partition("\n\n")[0].split())
        raise ValueError(f"{problem}: {kind}{first_paragraph}") from error


def _in_training_set(run: Run, variables: Variables) -> str | None:
    """If the examples are too many for a short run, it checks a part, with the extreme values."""
    train, batch_size = run.problem.train, run.data.padded_batch_size
    cheap = _CHEAP_BYTES // max(1, run.problem.activation_bytes(1))
    samples = run.steps * run.config.agents * batch_size
    positions = bad_data.sample(train, max(cheap, int(_CHECKED_SHARE * samples), 2 * batch_size))
    test = bad_data.loss_test(run.parts, _near(variables), is_training=True)
    return _search(run, "loss", test, train, positions, batch_size)


def _with_huge_value(run: Run, variables: Variables) -> str | None:
    if not len(positions := bad_data.huge_rows(run.problem.train)):
        return None
    test = bad_data.overflow_test(run.parts, variables)
    return _search(run, "gradient", test, run.problem.train, positions, run.data.padded_batch_size)


def _in_test_set(run: Run, variables: Variables) -> str | None:
    examples, batch_size = run.problem.test, run.problem.testing.batch_size
    test = bad_data.loss_test(run.parts, [variables], is_training=False)
    return _search(run, "loss", test, examples, np.arange(examples.size), batch_size)


def _evaluate(run: Run, variables: Variables) -> Untrained:
    test, kind = run.problem.test, "validation" if run.config.validation else "test"
    with blaming(f"The {run.problem.subject} cannot be evaluated on its {kind} examples"):
        evaluator = run.evaluation.evaluator
        if run.data.is_simulated:  # Later evaluations then reuse the executables.
            stack = functools.partial(trees.stack, agents=run.config.agents)
            results = evaluator(run.plan.put(initial_state.for_one_call(stack)(variables)))
        else:
            results = evaluator.of_one(variables)
        has_one_class = test.labels is not None and len(np.unique(test.labels)) == 1
        may_be_undefined = run.problem.testing.is_at_one_site or has_one_class
        untrained = run.evaluation.of_untrained(results, may_be_undefined)
    if not math.isfinite(loss := untrained.scores["loss"]):
        raise ValueError(
            f"The loss of the untrained model is {loss} on the {test.size:,} held-out examples of the "
            f"{run.problem.subject}. Check the loss, the scale of the inputs, and that some weights "
            "are above 0."
        )
    return untrained


def _near(variables: Variables) -> list[Variables]:
    """Returns the untrained model and one close to it.

    A good example can fail on the untrained model alone, as when an input of zeros meets a bias of zeros
    before a normalization. Training can succeed in that case.
    """
    rng = np.random.default_rng(0)

    def perturb(x: np.ndarray) -> np.ndarray:
        if not jnp.issubdtype(x.dtype, jnp.floating):
            return x
        return x + (_PERTURBATION * rng.standard_normal(x.shape, np.float32)).astype(x.dtype)

    return [variables, (jax.tree.map(perturb, jax.device_get(variables[0])), variables[1])]


def _search(
    run: Run,
    quantity: str,
    test: "bad_data.Test",
    examples: Examples,
    positions: np.ndarray,
    batch_size: int,
) -> str | None:
    findings = bad_data.search(test, examples.batch, positions, at_once(run.parts, batch_size))
    if (found := next(findings, None)) is None:
        return None
    cause = f", which has {found.value_in_words} in its {found.array}" if found.array else ""
    return (
        f"The {quantity} of the untrained model is not finite on "
        f"{run.problem.locate(examples, found.row)}{cause}. Correct or remove this example if it has a "
        "value outside the range of the model or the loss, such as a token beyond the embedding or a "
        "label beyond the logits. Otherwise, check the loss and the scale of the inputs."
    )
