"""Eight agents on a ring train a Flax Linen model with CCL on handwritten digits."""

import jax
from flax import linen as nn
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import ccl_jax


class MLP(nn.Module):
    @nn.compact
    def __call__(self, x):
        features = nn.relu(nn.LayerNorm()(nn.Dense(64)(x)))
        return features, nn.Dense(10)(features)  # CCL needs the features as well as the logits.


x, y = load_digits(return_X_y=True)
x_train, x_test, y_train, y_test = train_test_split(x / 16, y, random_state=0)

# Each agent holds only a few of the ten classes and talks to two neighbours.
partition = ccl_jax.data.partition.make("dirichlet", y_train, agents=8, alpha=0.1, seed=0)
ring = ccl_jax.graphs.make("ring", 8)

model = MLP()
init, step = ccl_jax.make_train_step(
    model.apply, ring, "qg-dsgdm-n", learning_rate=0.05, lambda_m=0.1, lambda_d=0.1
)
state = init(model.init(jax.random.key(0), x_train[:1]), x_train[:1])
step = jax.jit(step)

for batch in ccl_jax.batches(x_train, y_train, partition, batch_size=32, epochs=40):
    state, metrics = step(state, batch)  # Every leaf of state.params is [8, ...].

_, logits = model.apply(ccl_jax.consensus(state.params), x_test)
accuracy = (logits.argmax(axis=-1) == y_test).mean()
print(f"Test accuracy of the consensus model: {accuracy:.0%}")
