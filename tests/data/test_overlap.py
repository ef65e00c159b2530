"""A run on a user's own images never trains on a test image or a test patient."""

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import ccl_jax
from ccl_jax.data import splits
from ccl_jax.runs import api

PATIENTS = np.repeat(np.arange(40), 4)
LABELS = PATIENTS % 2
# The first pixel of an image names its patient.
IMAGES = np.random.default_rng(0).integers(256, size=(160, 4, 4), dtype=np.uint8)
IMAGES[:, 0, 0] = PATIENTS


def load(place, dataset="npz", **settings):
    settings = {"agents": 2, "partition": "iid"} | settings
    return api.divide(ccl_jax.Config(dataset=dataset, data_dir=str(place), **settings)).dataset


def patients_of(dataset):
    return [set(x[:, 0, 0, 0].tolist()) for x in (dataset.train_images, dataset.test_images)]


def write_npz(folder, **arrays):
    np.savez(folder / "data.npz", **{"train_images": IMAGES, "train_labels": LABELS} | arrays)
    return folder / "data.npz"


def write_table(path, rows, column):
    table = pd.DataFrame(IMAGES[rows].reshape(-1, 16)).add_prefix("pixel")
    table.assign(label=LABELS[rows], **{column: PATIENTS[rows]}).to_csv(path, index=False)


@pytest.mark.parametrize("name", ["users", "patients", "train_patient_ids", "subjectID"])
@pytest.mark.parametrize(
    "settings", [{}, {"validation": 0.25, "partition": "users"}, {"dp_epsilon": 3.0}]
)
def test_the_patients_of_an_array_are_held_out_whole(tmp_path, name, settings):
    file = write_npz(tmp_path, **{"users": PATIENTS // 2} | {name: PATIENTS})
    dataset = load(file, **settings)
    train, test = patients_of(dataset)
    assert not train & test and len(dataset.test_labels) == 4 * len(test)
    assert settings or (len(train), len(test)) == (32, 8)


@pytest.mark.parametrize("column", ["user_id", "patient_id", "group_id"])
def test_the_patients_of_a_table_are_held_out_whole(tmp_path, column):
    write_table(tmp_path / "train.csv", slice(None), column)
    assert list(map(len, patients_of(load(tmp_path, "table")))) == [32, 8]
    write_table(tmp_path / "train.csv", slice(122), column)
    write_table(tmp_path / "test.csv", slice(122, None), column)
    assert patients_of(load(tmp_path, "table")) == [set(range(30)), set(range(30, 40))]


@pytest.mark.parametrize("dataset", ["npz", "table"])
@pytest.mark.parametrize(
    "name, setting, units",
    [("lesion_id", None, {"lesion"}), ("groups", None, {"group"}), ("family", "Family", None)],
)
def test_other_groups_are_held_out_whole(tmp_path, dataset, name, setting, units):
    write_npz(tmp_path, **{name: PATIENTS})
    write_table(tmp_path / "train.csv", slice(None), name)
    loaded = load(tmp_path, dataset, group_column=setting)
    assert list(map(len, patients_of(loaded))) == [32, 8]
    found = loaded.train_origins.units
    assert found is None if units is None else set(found) == units


def test_a_selected_array_must_exist(tmp_path):
    with pytest.raises(ValueError, match=r"no column or array of groups .*group_column=.?tribe"):
        load(write_npz(tmp_path, patients=PATIENTS), group_column="tribe")


@pytest.mark.parametrize(
    "lesions, count",
    [
        (np.arange(160) // 2, 40),
        (np.arange(160) % 4, 40),
        (np.where(PATIENTS == 2, 0, PATIENTS), 39),
    ],
    ids=["within patients", "counters", "one links two patients"],
)
def test_all_real_identifiers_link_images(tmp_path, lesions, count):
    loaded = load(write_npz(tmp_path, lesion_ids=lesions, patients=PATIENTS))
    train, test = set(loaded.train_groups), set(loaded.test_groups)
    assert len(train) + len(test) == len(train | test) == count


def test_an_explicit_choice_holds_out_single_images(tmp_path):
    tested = load(write_npz(tmp_path, users=PATIENTS), group_column="none").test_images[..., 0]
    np.testing.assert_array_equal(tested, IMAGES[splits.by_class(LABELS)])


def test_validation_keeps_users_that_are_agents(tmp_path):
    file = write_npz(tmp_path, users=PATIENTS, test_images=255 - IMAGES, test_labels=LABELS)
    dataset = load(file, partition="users", agents=40, validation=0.25, batch_size=1)
    assert len(patients_of(dataset)[0]) == 40 and len(dataset.test_labels) > 30


def test_training_images_of_test_patients_are_omitted(tmp_path):
    test = {"test_images": 255 - IMAGES[:8], "test_labels": LABELS[:8]}
    dataset = load(write_npz(tmp_path, patients=PATIENTS, test_patients=PATIENTS[:8], **test))
    assert patients_of(dataset)[0] == set(range(2, 40)) and len(dataset.test_labels) == 8
    assert "8 of 160 training images are omitted" in dataset.notes[-1]


def test_copies_of_test_images_are_omitted(tmp_path):
    dataset = load(write_npz(tmp_path, test_images=IMAGES[:10], test_labels=LABELS[:10]))
    np.testing.assert_array_equal(dataset.train_images[..., 0], IMAGES[10:])
    with pytest.raises(ValueError, match="160 of 160 training images are copies of test images"):
        load(write_npz(tmp_path, test_images=IMAGES, test_labels=LABELS))


@pytest.mark.parametrize("name", ["folder", "folder-full"])
def test_copies_of_test_files_are_omitted(tmp_path, name):
    for split, rows in (("train", range(16)), ("test", (0, 4, 16))):
        for row in rows:
            folder = tmp_path / split / "ab"[LABELS[row]]
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray(IMAGES[row]).save(folder / f"{split}{row}.png")
    dataset = load(tmp_path, name, image_size=4)
    assert (len(dataset.train_labels), len(dataset.test_labels)) == (14, 3)


@pytest.mark.parametrize(
    "patients, message",
    [
        (LABELS, "too few patients or users.*group_column=.?none"),
        (np.where(PATIENTS == 3, np.nan, PATIENTS), "without missing values"),
    ],
)
def test_patients_that_allow_no_split_are_refused(tmp_path, patients, message):
    with pytest.raises(ValueError, match=message):
        load(write_npz(tmp_path, patients=patients))
