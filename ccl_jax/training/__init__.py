"""Training: one step of all agents, epochs of steps, and evaluation.

step                                          one step of all agents
exchange, local_gradients, local_update       its parts, in order
state, initial_state, step_metrics            its state and its metrics
objective, gradient                           the loss of one agent, and its gradient
custom_loss, example_weights                  a user's `loss_fn`, and weighted examples
microbatches, allocator                       the speed and the memory of a step
private_step, batch_statistics, sam           variants of the gradient and the model state
loop, programs, progress, schedules           epochs of compiled steps, and learning rates
procedure                                     builds a step from a method, a graph and losses
scorer, evaluator, evaluation                 the rows of a batch, those of a run, and its keys
device_rows, averaging, stacks                how the evaluator uses the devices
scores, class_metrics, metrics                the metrics, and how they are pooled
evaluated_weights, merge, final_gossip        the weights that are evaluated and returned
recipe                                        the recommended optimizer and schedule
delegation                                    which slow agents skip the optimizer's update
default_rate                                  the gossip rate for a graph and a compressor
divergence, known_problems                    explanations of failures, and warnings
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.training.divergence import skip_non_finite
    from ccl_jax.training.gradient import make_loss_fn
    from ccl_jax.training.initial_state import init_state
    from ccl_jax.training.objective import Objective
    from ccl_jax.training.state import TrainState
    from ccl_jax.training.step import make_step
    from ccl_jax.training.step_metrics import StepMetrics

    # isort: split
    # For other packages of this project.
    from ccl_jax.training._model import FunctionalModel, as_functional

__all__ = ["Objective", "StepMetrics", "TrainState", "init_state"]

lazy.attach(
    __name__,
    optional=("delegation", "gradient_noise", "private_step", "ridge", "scorer", "secure_sums"),
)
