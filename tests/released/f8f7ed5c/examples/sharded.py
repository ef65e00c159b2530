"""Divides eight agents among four devices, first with jax.shard_map and then with jax.pmap."""

import jax
from flax import linen as nn
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import ccl_jax

# Virtual CPU devices must be requested before the first JAX operation. GPUs and TPUs are used as found.
jax.config.update("jax_num_cpu_devices", 4)


class MLP(nn.Module):
    @nn.compact
    def __call__(self, x):
        features = nn.relu(nn.LayerNorm()(nn.Dense(64)(x)))
        return features, nn.Dense(10)(features)


x, y = load_digits(return_X_y=True)
x_train, x_test, y_train, y_test = train_test_split(x / 16, y, random_state=0)
partition = ccl_jax.data.partition.make("dirichlet", y_train, agents=8, alpha=0.1, seed=0)
ring = ccl_jax.graphs.make("ring", 8)

model = MLP()
params = model.init(jax.random.key(0), x_train[:1])
init, step = ccl_jax.make_train_step(
    model.apply, ring, "qg-dsgdm-n", learning_rate=0.05, lambda_m=0.1, lambda_d=0.1
)

for spmd in ("shard_map", "pmap"):
    sharded_step = ccl_jax.shard_step(step, spmd=spmd)  # Takes the place of jax.jit.
    state = init(params, x_train[:1])
    for batch in ccl_jax.batches(x_train, y_train, partition, batch_size=32, epochs=40):
        state, metrics = sharded_step(state, batch)

    devices = jax.tree.leaves(state.params)[0].devices()
    _, logits = model.apply(ccl_jax.consensus(state.params), x_test)
    accuracy = (logits.argmax(axis=-1) == y_test).mean()
    print(f"{spmd} on {len(devices)} devices: test accuracy {accuracy:.0%}")
