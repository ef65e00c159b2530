"""Four clinics classify tumours from a table, with plain JAX, AdamW and unreliable links."""

import jax
import jax.numpy as jnp
import optax
from sklearn.datasets import load_breast_cancer
from sklearn.preprocessing import scale

import ccl_jax


def apply_fn(params, inputs):
    """The inputs can be any pytree: here, a dictionary with three groups of ten columns."""
    features = jnp.tanh(sum(inputs[group] @ params[group] for group in inputs))
    return features, features @ params["head"]


table, labels = load_breast_cancer(return_X_y=True)
columns = dict(zip(("mean", "error", "worst"), jnp.split(scale(table), 3, axis=1), strict=True))
x_train, y_train = {group: x[:450] for group, x in columns.items()}, labels[:450]
x_test, y_test = {group: x[450:] for group, x in columns.items()}, labels[450:]
partition = ccl_jax.data.partition.make("classes", y_train, agents=4, classes_per_agent=1)

weights = 0.1 * jax.random.normal(jax.random.key(0), (3, 10, 16))
params = dict(zip(columns, weights, strict=True)) | {"head": jnp.zeros((16, 2))}
init, step = ccl_jax.make_train_step(
    apply_fn,
    ccl_jax.graphs.make("ring", 4),
    optax.adamw(0.01),
    lambda_m=0.1,
    lambda_d=0.1,
    faults=ccl_jax.Faults(drop=0.2),  # In each step, a link fails with probability 0.2.
)
state, step = init(params, x_train), jax.jit(step)

bytes_sent = 0
for batch in ccl_jax.batches(x_train, y_train, partition, batch_size=16, epochs=10):
    state, metrics = step(state, batch)
    bytes_sent += metrics.traffic.bytes_sent().mean()

_, logits = apply_fn(ccl_jax.consensus(state.params), x_test)
print(f"Test accuracy of the consensus model: {(logits.argmax(axis=-1) == y_test).mean():.0%}")
print(f"Sent per clinic: {bytes_sent / 1e3:.0f} kB")
