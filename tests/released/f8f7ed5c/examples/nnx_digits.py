"""Trains a Flax NNX model that has dropout with CCL."""

import jax
from flax import nnx
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import ccl_jax


class CNN(nnx.Module):
    def __init__(self, rngs):
        self.conv = nnx.Conv(1, 8, (3, 3), rngs=rngs)
        self.norm = nnx.GroupNorm(8, num_groups=2, rngs=rngs)
        self.hidden = nnx.Linear(8 * 8 * 8, 64, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.head = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, images):
        x = nnx.relu(self.norm(self.conv(images)))
        features = nnx.tanh(self.hidden(x.reshape(len(x), -1)))
        return features, self.head(self.dropout(features))


x, y = load_digits(return_X_y=True)
x_train, x_test, y_train, y_test = train_test_split(x.reshape(-1, 8, 8, 1) / 16, y, random_state=0)
partition = ccl_jax.data.partition.make("dirichlet", y_train, agents=8, alpha=0.1, seed=0)
ring = ccl_jax.graphs.make("ring", 8)

cnn = CNN(nnx.Rngs(0))
model, params, model_state = ccl_jax.from_nnx(cnn)
init, step = ccl_jax.make_train_step(
    model, ring, "qg-dsgdm-n", learning_rate=0.05, lambda_m=0.1, lambda_d=0.1
)
state = init(params, x_train[:1], model_state)
step = jax.jit(step)

for batch in ccl_jax.batches(x_train, y_train, partition, batch_size=32, epochs=30):
    state, metrics = step(state, batch)

nnx.update(cnn, *ccl_jax.consensus((state.params, state.model_state)))
cnn.eval()
accuracy = (cnn(x_test)[1].argmax(axis=-1) == y_test).mean()
print(f"Test accuracy of the consensus model: {accuracy:.0%}")
