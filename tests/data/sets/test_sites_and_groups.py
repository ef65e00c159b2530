"""Sites and groups in a user's own images."""

import numpy as np
import pytest

from ccl_jax.data import datasets, splits
from ccl_jax.data.sets.folders import Layout, find_sites
from ccl_jax.runs import api
from ccl_jax.runs.adapters.images import selection
from ccl_jax.runs.config import Config
from ccl_jax.sites.images import site_classes
from tests.support import site_photos

PATIENTS = [(f"P{k // 5}", ("red", "blue")[k // 5 % 2]) for k in range(60)]


def shared_groups(dataset):
    return set(dataset.train_origins.groups) & set(dataset.test_origins.groups)


def counts(found):
    """Per site: its classes, and its numbers of training and test images."""
    return {k: (v.class_names, len(v.train.paths), len(v.test.paths)) for k, v in found.items()}


@pytest.mark.parametrize(
    "column", ["patient_id", "PatientID", "Patient No.", "lesion_id", "subject"]
)
def test_a_group_stays_on_one_side(column, tmp_path):
    dataset = datasets.load("folder", site_photos.listed(tmp_path, f"{column},label", PATIENTS))
    assert len(dataset.test_labels) == 10 and not shared_groups(dataset)
    assert not shared_groups(selection.select(Config(validation=0.3, seed=0), dataset))
    assert any(f"12 groups of the column {column} stays" in note for note in dataset.notes)


def test_other_columns_are_groups_only_on_request(tmp_path):
    root = site_photos.listed(tmp_path, "patient_age,label", PATIENTS)
    assert datasets.load("folder", root).train_origins.groups is None
    assert not shared_groups(datasets.load("folder", root, group_column="Patient_Age"))
    with pytest.raises(ValueError, match=r"group_column=.?tree.*columns are: patient_age, label"):
        datasets.load("folder", root, group_column="tree")


@pytest.mark.parametrize("epsilon", [None, 3.0])  # A private run draws its own test images.
def test_the_partition_by_sites_uses_a_detected_column(epsilon, tmp_path):
    rows = [("ab"[k < 15], ("red", "blue")[k % 2]) for k in range(40)]
    root = site_photos.listed(tmp_path, "hospital,label", rows)
    config = Config(dataset="folder", data_dir=str(root), partition="sites", agents=2, batch_size=2)
    data = api.divide(config.replace(dp_epsilon=epsilon))
    assert sorted([*set(data.dataset.users[own])] for own in data.partition.indices) == [
        ["a"],
        ["b"],
    ]


def test_an_empty_label_column_is_not_replaced_by_the_site(tmp_path):
    root = site_photos.listed(tmp_path, "site,label", [("ab"[k % 2], "") for k in range(20)])
    with pytest.raises(ValueError, match=r"the column label of labels\.csv is empty"):
        datasets.load("folder", root)


def test_folds_are_stratified_and_keep_groups_whole():
    groups = np.repeat(np.arange(20), 3)
    folds = splits.folds(groups % 2, groups, 5)
    assert (folds.reshape(20, 3) == folds[::3, None]).all()
    assert np.bincount(2 * folds + groups % 2).tolist() == [6] * 10


LAYOUTS = {
    "one class each": (
        {"a/red": 5, "b/blue": 10},
        {"a": (("red",), 4, 1), "b": (("blue",), 8, 2)},
    ),
    "inside an unpacked archive": (
        {"zip/a/red": 5, "zip/a/blue": 5, "zip/b/red": 5},
        {"a": (("blue", "red"), 8, 2), "b": (("red",), 4, 1)},
    ),
    "a class only in the test images": (
        {"a/train/red": 4, "a/test/red": 1, "a/test/blue": 2, "b/red": 5, "b/blue": 5},
        {"a": (("blue", "red"), 4, 3), "b": (("blue", "red"), 8, 2)},
    ),
    "split outside the sites": (
        {"train/a/red": 4, "train/a/blue": 4, "train/b/red": 5, "test/a/red": 3},
        {"a": (("blue", "red"), 8, 3), "b": (("red",), 4, 1)},
    ),
    "no sites": ({"red": 5, "blue": 5}, {"photos": (("blue", "red"), 8, 2)}),
    "patients inside classes": (
        {"red/patient1": 5, "red/patient2": 5, "blue/patient3": 5},
        {"photos": (("blue", "red"), 10, 5)},
    ),
}


@pytest.mark.parametrize("folders, expected", LAYOUTS.values(), ids=LAYOUTS)
def test_layouts_of_folders(folders, expected, tmp_path):
    assert (
        counts(find_sites(site_photos.folders(tmp_path / "photos", folders), Layout())) == expected
    )


def test_a_site_column_gives_the_split_that_each_site_would_draw(tmp_path):
    rows = [("ab"[k % 2], ("red", "blue", "green")[k % 3]) for k in range(60)]
    rows = [(site, label) for site, label in rows if (site, label) != ("b", "blue")]
    listed = find_sites(site_photos.listed(tmp_path / "listed", "Hospital,label", rows), Layout())
    for number, (site, label) in enumerate(rows):
        file = tmp_path / "sorted" / site / label / f"{number:03}.png"
        site_photos.photo(file, label, np.random.default_rng(0))
    in_folders = find_sites(tmp_path / "sorted", Layout())
    assert counts(listed) == counts(in_folders) and list(listed) == ["a", "b"]
    for site in "ab":
        names = [[path.name for path in found[site].test.paths] for found in (listed, in_folders)]
        assert names[0] == names[1]


def test_a_patient_at_two_sites_stays_on_one_side(tmp_path):
    rows = [(*row, "ab"[k % 2]) for k, row in enumerate(PATIENTS)]
    found = find_sites(site_photos.listed(tmp_path, "patient_id,label,site", rows), Layout())
    train = {group for site in found.values() for group in site.train.groups}
    test = {group for site in found.values() for group in site.test.groups}
    assert len(found) == 2 and test and not train & test


def test_sites_with_label_files_of_their_own(tmp_path):
    for site in "ab":
        site_photos.listed(tmp_path / site, "patient_id,label", PATIENTS)
    found = find_sites(tmp_path, Layout())
    assert counts(found) == dict.fromkeys("ab", (("blue", "red"), 50, 10))
    assert not set(found["a"].train.groups) & set(found["b"].train.groups)


def test_a_site_with_too_few_images_is_named(tmp_path):
    root = site_photos.folders(
        tmp_path, {"big/red": 5, "big/blue": 5, "tiny/red": 1, "tiny/blue": 1}
    )
    with pytest.raises(ValueError, match="tiny: there are no test images"):
        find_sites(root, Layout())


@pytest.mark.parametrize("other", ["Dark red", "dark_red", "dark red ", "dark-red"])
def test_spellings_of_one_class_are_refused(other):
    with pytest.raises(ValueError, match=f"'dark red' at north and '{other}' at south"):
        site_classes.check_spellings({"north": ["dark red"], "south": [other, "blue"]})


def test_similar_names_at_one_site_and_disjoint_sites_are_reported():
    classes = {"north": ["a", "A"], "south": ["a", "A"], "west": ["-1", "1"]}
    site_classes.check_spellings(classes)
    similar, disjoint = site_classes.notes(classes)
    assert "'a' and 'A'" in similar and "north and west; south and west" in disjoint
