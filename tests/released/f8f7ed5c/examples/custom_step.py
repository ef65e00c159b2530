"""A training step with CCL, written from the five pure functions and an Optax optimizer."""

import jax
import jax.numpy as jnp
import optax
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import ccl_jax

x, y = load_digits(return_X_y=True)
x_train, x_test, y_train, y_test = train_test_split(x / 16, y, random_state=0)
partition = ccl_jax.data.partition.make("dirichlet", y_train, agents=8, alpha=0.1, seed=0)
ring = ccl_jax.graphs.make("ring", 8)
optimizer = optax.sgd(0.05, momentum=0.9, nesterov=True)


def apply_fn(params, inputs):
    features = jnp.tanh(inputs @ params["hidden"])
    return features, features @ params["head"]


def loss_fn(params, batch, cross):
    """The loss of one agent."""
    features, logits = apply_fn(params, batch.inputs)
    errors = optax.softmax_cross_entropy_with_integer_labels(logits, batch.labels)
    l_mv, l_dv = ccl_jax.ccl_losses(features, batch.labels, cross)
    return ccl_jax.losses.masked_mean(errors, batch.mask) + 0.1 * l_mv + 0.1 * l_dv


@jax.jit
def step(params, opt_state, batch):
    cross = ccl_jax.compute_cross_features(
        apply_fn, params, batch.inputs, batch.labels, ring, num_classes=10, mask=batch.mask
    )
    params = ccl_jax.gossip(params, ring)
    grads = jax.vmap(jax.grad(loss_fn))(params, batch, cross)
    updates, opt_state = jax.vmap(optimizer.update)(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


hidden = jax.random.normal(jax.random.key(0), (64, 64)) / 8
params = ccl_jax.replicate({"hidden": hidden, "head": jnp.zeros((64, 10))}, 8)
opt_state = jax.vmap(optimizer.init)(params)
for batch in ccl_jax.batches(x_train, y_train, partition, batch_size=32, epochs=40):
    params, opt_state = step(params, opt_state, batch)

_, logits = apply_fn(ccl_jax.consensus(params), x_test)
print(f"Test accuracy of the consensus model: {(logits.argmax(axis=-1) == y_test).mean():.0%}")
