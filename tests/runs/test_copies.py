"""No kind of run is tested on copies of its training examples, and epsilon counts them."""

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.data import copies

RNG = np.random.default_rng(0)
DISTINCT = RNG.normal(size=(60, 4)).round(3).astype(np.float32)
TRIPLED = np.tile(DISTINCT, (3, 1))
ANSWERS = RNG.integers(2, size=(180, 4))

CONFIG = ccl_jax.Config(agents=2, partition="iid", epochs=1, quiet=True, figures=False)
PRIVATE = {"dp_epsilon": 1.0}


class Net(nn.Module):
    @nn.compact
    def __call__(self, x):
        return x, nn.Dense(2)(x)


def labelled(inputs):
    return inputs, (inputs[:, 0] > 0).astype(int)


def of_task(data, **settings):
    ccl_jax.tasks.register("copies", model=nn.Dense(2))(lambda _: data)
    return ccl_jax.prepare(CONFIG.replace(task="copies", **settings))


def of_table(folder, inputs, further_column=None, **settings):
    rows = [
        [*x, "yes" if y else "no", k]
        for k, (x, y) in enumerate(zip(*labelled(inputs), strict=True))
    ]
    header = ["a", "b", "c", "d", "ill", *filter(None, [further_column])]
    lines = [",".join(map(str, row[: len(header)])) for row in (header, *rows)]
    (folder / "table.csv").write_text("\n".join(lines))
    if "dp_epsilon" in settings:
        bounds = "".join(f"{name} = {{ min = -4, max = 4 }}\n" for name in "abcd")
        (folder / "schema.toml").write_text(f'ill = ["no", "yes"]\n{bounds}')
        settings["schema"] = str(folder / "schema.toml")
    table = {"task": "tabular", "data_dir": str(folder / "table.csv"), "label_column": "ill"}
    return ccl_jax.prepare(CONFIG.replace(**table, **settings))


def on_both_sides(run):
    train, test = run.problem.train, run.problem.test
    assert train.size and test.size
    return set(train.records()) & set(test.records())


@pytest.mark.parametrize("settings", [{}, {"validation": 0.25}, PRIVATE])
def test_the_copies_of_a_row_stay_on_one_side(settings, tmp_path):
    assert not on_both_sides(of_table(tmp_path, TRIPLED, **settings))
    assert not on_both_sides(of_task(ccl_jax.tasks.TaskData(labelled(TRIPLED)), **settings))


@pytest.mark.parametrize("settings", [{}, PRIVATE])
def test_a_random_split_loses_no_row(settings, tmp_path):
    problem = of_table(tmp_path, TRIPLED, **settings).problem
    assert problem.train.size + problem.test.size == len(TRIPLED)
    assert any(note.startswith("120 of 180 examples are copies") for note in problem.notes)


def test_copies_at_other_clients_stay_on_the_same_side():
    data = ccl_jax.tasks.TaskData(labelled(TRIPLED), train_clients=np.repeat([0, 1, 2], 60))
    assert not on_both_sides(of_task(data))


def test_the_copies_of_a_float_input_stay_on_one_side():
    result = ccl_jax.train(CONFIG, labelled(TRIPLED), model=Net())
    trained = result["samples_per_agent_min"] + result["samples_per_agent_max"]
    assert trained % 3 == 0 and trained + result["independent_test_examples"] == len(TRIPLED)


@pytest.mark.parametrize(("settings", "sizes"), [({}, (40, 20)), (PRIVATE, (45, 15))])
def test_a_given_test_set_loses_its_overlap_with_training(settings, sizes):
    run = of_task(
        ccl_jax.tasks.TaskData(labelled(DISTINCT[:45]), labelled(DISTINCT[40:])), **settings
    )
    assert (run.problem.train.size, run.problem.test.size) == sizes
    assert any(note.startswith("5 of") and "copies" in note for note in run.data.notes)


def test_passing_the_same_arrays_twice_asks_for_scores_on_training_data(capsys):
    x, y = labelled(DISTINCT)
    run = of_task(ccl_jax.tasks.TaskData((x, y), (x, y)))
    assert len(on_both_sides(run)) == len(x) and "on training data" in run.data.notes[0]
    assert ccl_jax.train(CONFIG, (x, y, x, y), model=Net())["independent_test_examples"] == len(x)
    assert "on training data" in capsys.readouterr().err


def test_a_test_set_that_is_a_copy_of_the_training_set_is_refused():
    with pytest.raises(ValueError, match="60 of 60 training examples are copies of test examples"):
        of_task(ccl_jax.tasks.TaskData(labelled(DISTINCT), labelled(DISTINCT.copy())))


def test_epsilon_counts_the_copies_of_a_row(tmp_path):
    once, thrice = (of_table(tmp_path, x, **PRIVATE).data.guarantee for x in (DISTINCT, TRIPLED))
    assert once.epsilon == 1 and thrice.epsilon > 2.5
    assert "occurs 3 times" in thrice.statement


def test_a_row_number_does_not_hide_copies(tmp_path):
    assert not on_both_sides(of_table(tmp_path, TRIPLED, further_column="Unnamed: 0"))


def test_equal_rows_with_different_identifiers_are_different_people(tmp_path):
    assert on_both_sides(of_table(tmp_path, TRIPLED, further_column="patient_id"))
    assert of_table(tmp_path, TRIPLED, "patient_id", **PRIVATE).data.guarantee.epsilon == 1
    data = ccl_jax.tasks.TaskData(labelled(TRIPLED), train_groups=np.arange(len(TRIPLED)))
    assert on_both_sides(of_task(data))


def test_rows_that_are_equal_by_chance_are_no_copies(tmp_path):
    run = of_table(tmp_path, ANSWERS, **PRIVATE)
    assert on_both_sides(run) and run.data.guarantee.epsilon == 1
    assert run.problem.train.size + run.problem.test.size == len(ANSWERS)


def people(kind, rng, size=1500):
    """Independent people, many of whom have equal rows because their columns depend on each other."""
    is_ill = rng.random((size, 1)) < 0.4
    costs = is_ill * rng.gamma(2, 50, (size, 6)).round(2)
    columns = {
        "costs": costs,
        "costs and ages": np.c_[costs, rng.integers(18, 90, size), rng.integers(2, size=size)],
        "symptoms": rng.random((size, 30)) < np.where(is_ill, 0.7, 0.05),
        "ratings": (rng.normal(3, 1.2, (size, 1)) + rng.normal(0, 0.5, (size, 12)))
        .clip(1, 5)
        .round(),
    }
    return np.c_[columns[kind], is_ill].astype(float)


def keys_of(rows):
    keys = np.unique(rows, axis=0, return_inverse=True)[1] + 1
    return keys, copies.unless_by_chance(keys, lambda positions: rows[positions])


@pytest.mark.parametrize("kind", ["costs", "costs and ages", "symptoms", "ratings"])
def test_dependent_columns_explain_equal_rows(kind):
    equal, found = keys_of(people(kind, np.random.default_rng(0)))
    assert copies.most(equal) > 5 and copies.most(found) == 1


def test_copies_are_found_next_to_common_rows():
    rows = people("costs", np.random.default_rng(0))
    is_ill = rows[:, -1] == 1
    _, found = keys_of(np.r_[rows, rows[is_ill]])
    np.testing.assert_array_equal(found[: len(rows)] != copies.NONE, is_ill)


def clinic(size, seed):
    """Age, sex, four symptoms and a rare label that is pure noise. Equal rows are common."""
    rng = np.random.default_rng(seed)
    symptoms = rng.random((size, 4)) < 0.3
    inputs = np.c_[rng.integers(20, 90, size), rng.integers(2, size=size), symptoms]
    return inputs.astype(np.float32), (rng.random(size) < 0.05).astype(int)


@pytest.mark.parametrize("size", [500, 5000])
@pytest.mark.parametrize("repeats", [(1, 1), (1, 19), (2, 2)])
def test_oversampling_is_recognized_among_rows_that_are_often_equal(size, repeats):
    inputs, labels = clinic(size, 3)
    rows = np.repeat(np.arange(size), np.array(repeats)[labels])
    problem = of_task(ccl_jax.tasks.TaskData((inputs[rows], labels[rows]))).problem
    for label, times in enumerate(repeats):
        train, test = (x.select(x.labels == label) for x in (problem.train, problem.test))
        assert (copies.most(train.copies) >= times > 1) == (times > 1)
        shared = set(train.records()) & set(test.records())
        assert times == 1 or len(shared) < 0.01 * test.size  # Blank rows are never copies.
    assert any("are copies" in note for note in problem.notes) == (repeats != (1, 1))


def test_validation_of_float_arrays_loses_no_row(capsys):
    config = CONFIG.replace(validation=0.25)
    ccl_jax.train(config, (*labelled(TRIPLED), *labelled(-DISTINCT)), model=Net())
    assert "omitted" not in capsys.readouterr().err


def test_a_domain_does_not_train_on_the_test_images_of_another(tmp_path):
    pixels, labels = RNG.integers(255, size=(80, 8, 8), dtype=np.uint8), np.arange(80) % 2
    for name, train, test in [("a", np.s_[:20], np.s_[20:30]), ("b", np.s_[20:70], np.s_[70:])]:
        arrays = {"x_train": pixels[train], "y_train": labels[train]}
        np.savez(tmp_path / f"{name}.npz", **arrays, x_test=pixels[test], y_test=labels[test])
    data = {"dataset": "npz", "data_dir": f"{tmp_path}/a.npz", "domain": (f"npz:{tmp_path}/b.npz",)}
    run = ccl_jax.prepare(CONFIG.replace(**data))
    assert not on_both_sides(run) and run.partition.sizes.tolist() == [20, 40]
    assert any("other domains: 10 of 50 training images are omitted" in x for x in run.data.notes)
