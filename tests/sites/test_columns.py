"""Sites compare the names and the order of their columns."""

import networkx as nx
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax.sites._transport import comparison
from ccl_jax.sites.arrays import _columns
from tests.sites.test_sum_over_sites import begin, results, total

pd = pytest.importorskip("pandas")

NAMES = ["height", "age", "sugar"]
TABLE = pd.DataFrame(np.random.default_rng(0).normal(size=(16, 3)).astype("f4"), columns=NAMES)
TARGET = (TABLE @ np.float32([3, -1, 2])).rename("risk")
REORDERED = TABLE[["height", "sugar", "age"]]


def train(folder, name, inputs, **arguments):
    _, step = ccl_jax.make_train_step(
        lambda w, x: x @ w,
        ccl_jax.graphs.make("chain", 3),
        "tree-all-reduce",
        hyperparameters={"optimizer": optax.sgd(0.3)},
        loss_fn=optax.squared_error,
    )
    place = {"sites": folder / "sites.toml", "name": name, "workdir": folder / name, "devices": 1}
    initial, data = np.zeros(inputs.shape[1], np.float32), (inputs, TARGET)
    options = {"batch_size": 16, "steps": 60, "trust_peers": True}
    return ccl_jax.train_at_site(step, initial, data, **options, **place, **arguments)


def test_other_columns_are_named_even_beyond_a_site_without_names(folder):
    inputs = {"a": TABLE, "b": TABLE.to_numpy(), "c": REORDERED}
    for future in [begin(train, folder, name, x) for name, x in inputs.items()]:
        error = future.exception(60)
        assert isinstance(error, ValueError) and "table[columns]" in str(error)
        assert "['height', 'age', 'sugar'] at a, but ['height', 'sugar', 'age'] at c" in str(error)
    inputs["c"] = REORDERED[NAMES]
    for result in results([begin(train, folder, name, x) for name, x in inputs.items()]):
        np.testing.assert_allclose(result.consensus[0], [3, -1, 2], atol=1e-3)  # SGD's remainder.


def test_validation_data_must_have_the_columns_of_the_training_data(folder):
    with pytest.raises(ValueError, match=r"'sugar'\] in data, but .*'age'\] in validation"):
        train(folder, "a", TABLE, validation=(REORDERED, TARGET))


class Rows:
    def __init__(self, table):
        self._table = table

    def __getitem__(self, row):
        return {"labs": self._table.iloc[row]}, 0.0


def difference(one, other):
    own, theirs = (_columns.to_settings(_columns.of_data(x), sites=2) for x in (one, other))
    return comparison.describe_sites({"a": own, "b": theirs})


WIDE = pd.DataFrame(columns=[f"gene {k}" for k in range(5000)])
HUGE = pd.DataFrame(columns=[f"{k:x>100}" for k in range(9000)])
DIFFERENCES = {
    "missing": ((TABLE, 0), (TABLE[NAMES[:2]], 0), "['sugar'] only at a"),
    "targets": ((0, TABLE), (0, REORDERED), "columns of targets are in another order"),
    "series": (((TABLE.age, TABLE.sugar), 0), ((TABLE.sugar, TABLE.age), 0), "['age'] only at a"),
    "source": (Rows(TABLE), Rows(REORDERED), "columns of inputs['labs'] are in another order"),
    "wide": (
        (WIDE, 0),
        (WIDE.iloc[:, [*range(4998), 4999, 4998]], 0),
        "['gene 4999', 'gene 4998']",
    ),
    "huge": ((HUGE, 0), (HUGE.iloc[:, ::-1], 0), "columns of inputs differ between a and b"),
}


@pytest.mark.parametrize(("one", "other", "message"), DIFFERENCES.values(), ids=DIFFERENCES)
def test_every_kind_of_named_column_is_compared(one, other, message):
    assert message in difference(one, other)
    assert difference(other, other) is None


def test_tables_without_a_header_and_the_labels_of_rows_are_not_compared():
    assert difference((TABLE, TARGET), (pd.DataFrame(TABLE.to_numpy()), TARGET.to_numpy())) is None
    by_patient = TABLE.set_axis([f"patient {k}" for k in range(16)])
    assert _columns.of_data((by_patient, by_patient.age)) == {"inputs": NAMES, "targets": ["age"]}


def test_a_sum_names_the_columns_that_differ(folder):
    values = {"a": WIDE.count(), "b": WIDE.count(), "c": WIDE.count().rename({"gene 4321": "sex"})}
    futures = [begin(total, folder, name, values, topology=nx.path_graph(3)) for name in values]
    (message,) = {str(future.exception(60)) for future in futures}
    assert "['gene 4321'] only at a, and ['sex'] only at c" in message
