"""Every flag and path that a loader's error or note offers is accepted, and applies to that input."""

import re
import shlex
import shutil

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ccl_jax._core import messages
from ccl_jax.data.sets import folders
from ccl_jax.data.sets.file_names import is_image
from ccl_jax.data.sets.photographs import IMAGENETTE_CLASSES
from ccl_jax.runs import api
from ccl_jax.runs.adapters.images import sources
from ccl_jax.runs.config import Config
from tests.data.sets import public_layouts
from tests.data.sets.public_layouts import write

_FLAG = r"--\w+=(?:'[^']*'|\S*[^\s.,;:)])"
_OFFER = re.compile(rf"{_FLAG}(?: {_FLAG})*")  # Adjacent flags form one offer.
_PATH = re.compile(r"(?:such as|for example|levels of|those of) (\S+\.(?:png|jpg|JPEG|tar))")


def offers(message):
    """Returns the settings of each offer in a message, except commands."""
    return [
        dict(flag.removeprefix("--").split("=", 1) for flag in shlex.split(flags))
        for flags in _OFFER.findall(re.sub("`[^`]*`", "", message))
    ]


def for_training(flags):
    return api.read(Config(**{"dataset": "folder-full"} | flags)).notes


def for_sites(flags):
    flags = dict(flags)
    return folders.read_manifest(flags.pop("root"), folders.Layout(**flags)).notes


def for_one_site(flags):
    flags = dict(flags)
    return folders.find_site(flags.pop("root"), folders.Layout(**flags)).notes


def error_and_notes(load, flags):
    try:
        with messages.in_command():
            return "", " ".join(load(flags))
    except ValueError as error:
        return str(error), ""


def error_of(load, flags):
    return error_and_notes(load, flags)[0]


def follow(load, flags, root):
    """Follows all offers, and returns their number."""
    error, notes = error_and_notes(load, flags)
    assert not error or "dataset" in flags or error.endswith("--template`.")
    message = error or notes
    for path in _PATH.findall(message):
        assert any(str(file).endswith(path) for file in root.rglob("*")), message
    for offer in offers(message):
        assert not error_of(load, flags | offer), (message, offer)
    return len(offers(message))


def follow_in_all_readers(root):
    check_template(root)
    count = follow(for_training, {"data_dir": str(root)}, root)
    return count + sum(follow(load, {"root": root}, root) for load in (for_sites, for_one_site))


def check_template(root):
    """Whatever the tree, a template that has been filled in is read literally."""
    template = folders.read_template(root, folders.Layout())
    assert len(template.rows) == sum(map(is_image, root.rglob("*")))
    if len(template.rows) < 4:
        return
    expected = [
        (str(row.file), "ab"[k % 2], "test" if k < 2 else "train")
        for k, row in enumerate(template.rows)
    ]
    file = root.with_suffix(".csv")
    file.write_text(
        "\n".join(["path,label,split,skipped", *(",".join([*row, ""]) for row in expected)])
    )
    for manifest in (
        folders.read_manifest(root, folders.Layout(str(file))),
        folders.find(root, folders.Layout(str(file))).manifest,
    ):
        assert {(str(r.file), r.label.text, r.split.text) for r in manifest.images} == set(expected)


@pytest.mark.parametrize(
    "name",
    [
        "camelyon17",
        "breast_histopathology",
        "breakhis",
        "oxford_pets",
        "chexpert",
        "chest_xray14",
        "intel_scenes",
    ],
)
def test_the_advice_for_public_layouts_works(name, tmp_path):
    getattr(public_layouts, name)(tmp_path)
    assert follow_in_all_readers(tmp_path) > 0


LEVELS = {
    "class": [("cat", "dog"), ("0", "1"), ("benign", "malignant", "normal")],
    "site": [("north", "south"), ("site_1", "site_2"), ("client_0", "client_1", "test")],
    "split": [("train", "test"), ("train", "holdout"), ("seg_train", "seg_test", "seg_pred")],
    "container": [("images",), ("SOB",), ("part_1", "part_2")],
    "view": [("40X", "100X")],
    "patient": ["patient_{}", "P{:02}", "{}", "SOB_14-{}"],
}

COLUMNS = {
    "label": lambda k: "ab"[k % 2],
    "grade": lambda k: str(k % 3 - 1),
    "outcome": lambda k: ("good", "bad", "")[k % 3],
    "split": lambda k: ("train", "train", "test")[k % 3],
    "patient": lambda k: f"P{k // 2}",
    "hospital": lambda k: ("east", "west", "")[k // 2 % 3],
}
SIDE_TABLES = st.dictionaries(
    st.sampled_from(["a.csv", "metadata.csv", "test.csv"]),
    st.lists(st.sampled_from(list(COLUMNS)), max_size=3, unique=True),
    max_size=2,
)


@st.composite
def trees(draw):
    """The folders of a tree with up to three levels in any order."""
    roles = draw(st.lists(st.sampled_from(list(LEVELS)), min_size=1, max_size=3, unique=True))
    paths = [""]
    for role in roles:
        names = draw(st.sampled_from(LEVELS[role]))
        if role == "patient":
            parents = [path for path in paths for _ in range(max(3, 12 // len(paths)))]
            paths = [f"{path}{names.format(k)}/" for k, path in enumerate(parents, 11)]
        else:
            paths = [f"{path}{name}/" for path in paths for name in names]
    return paths


def check_trees(count, tmp_path_factory):
    @settings(max_examples=count, deadline=None, derandomize=True, database=None)
    @given(trees(), st.just({}) | SIDE_TABLES)
    def check(paths, tables):
        root = tmp_path_factory.mktemp("tree")
        write(root, [f"{path}{k}.png" for path in paths for k in range(2)])
        images = sorted(file.relative_to(root) for file in root.rglob("*.png"))
        for name, columns in tables.items():
            lines = [
                ",".join([str(image), *(COLUMNS[c](k) for c in columns)])
                for k, image in enumerate(images)
            ]
            write(root, [], {name: [",".join(["file", *columns]), *lines]})
        followed.append(follow_in_all_readers(root))

    followed = []
    check()
    return sum(followed)


@pytest.mark.parametrize("count", [40, pytest.param(300, marks=pytest.mark.slow)])
def test_the_advice_for_any_tree_works(count, tmp_path_factory, pytestconfig):
    count = pytestconfig.getoption("seeds") or count
    assert check_trees(count, tmp_path_factory) > count / 4


IMAGES = [f"{('cat', 'dog')[k % 2]}/{k}.png" for k in range(12)]
FLAT = [f"{k:04}.png" for k in range(12)]


def rows(header, images, cell):
    return [header, *(f"{image},{cell(k)}" for k, image in enumerate(images))]


def folds(count):
    return {
        f"lists/{split}{fold}.txt": [
            p for k, p in enumerate(IMAGES) if ((k // 2 + fold) % 3 == 0) == (split == "test")
        ]
        for fold in range(count)
        for split in ("train", "test")
    }


TABLES = {
    "several folds": (IMAGES, folds(3)),
    "lists and two levels": (
        [f"{site}/{path}" for site in "ab" for path in IMAGES],
        {"test.txt": [f"{site}/{path}" for site in "ab" for path in IMAGES[:4]]},
    ),
    "a list with a whole class": (
        [*IMAGES, "fox/a.png", "fox/b.png"],
        {"test.txt": [*IMAGES[:2], "fox/a.png", "fox/b.png"]},
    ),
    "a file for each split": (
        IMAGES,
        {
            "train.csv": rows("file,outcome", IMAGES[:8], lambda k: "ab"[k // 4]),
            "test.csv": rows("file,outcome", IMAGES[8:], lambda k: "ab"[k // 2]),
        },
    ),
    "a space in the name": (
        FLAT,
        {
            "old labels.csv": rows("file,label", FLAT, lambda k: "ab"[k % 2]),
            "new labels.csv": rows("file,label", FLAT, lambda k: "ab"[k // 6]),
        },
    ),
    "different patients": (
        IMAGES,
        {
            "a.csv": rows("file,patient_id", IMAGES, lambda k: k % 6),
            "b.csv": rows("file,Patient ID", IMAGES, lambda k: k % 4),
        },
    ),
    "damaged patients": (
        IMAGES,
        {"a.csv": rows("file,patient_id", IMAGES, lambda k: '"' * (k == 5) + "P1")},
    ),
    "negative labels": (FLAT, {"a.csv": rows("file,label", FLAT, lambda k: k % 3 - 1)}),
    "patients as classes": (
        FLAT,
        {"a.csv": rows("file,label,patient", FLAT, lambda k: f"{k % 2},P{k % 2}")},
    ),
    "a class only for testing": (
        [*(f"train/{p}" for p in IMAGES), "test/cat/0.png", "test/fox/0.png"],
        {},
    ),
}


@pytest.mark.parametrize("name", TABLES)
def test_the_advice_for_tables_and_lists_works(name, tmp_path):
    write(tmp_path, *TABLES[name])
    assert follow(for_training, {"data_dir": str(tmp_path)}, tmp_path) > 0


@pytest.mark.parametrize("name", ["several folds", "lists and two levels", "a file for each split"])
def test_the_advice_keeps_the_split_of_lists(name, tmp_path):
    write(tmp_path, *TABLES[name])
    for offer in offers(error_of(for_training, {"data_dir": str(tmp_path)})):
        dataset = api.read(Config(dataset="folder-full", data_dir=str(tmp_path), **offer))
        assert not dataset.test.drawn, offer
        assert len(dataset.train_labels) + len(dataset.test_labels) == len(TABLES[name][0])


def test_imagenet_can_be_arranged_by_following_its_errors(tmp_path):
    """The archive of the training images has one archive for each class."""
    classes = [f"n{k:08}" for k in range(1000)]
    validation = [f"ILSVRC2012_val_{k:08}.JPEG" for k in (1, 2)]
    write(tmp_path, [*(f"train/{name}.tar" for name in classes), *validation])
    flags = {"dataset": "imagenet", "data_dir": str(tmp_path)}

    message = error_of(for_training, flags)
    assert f"{tmp_path}/train/n00000000.tar into {tmp_path}/train/n00000000." in message
    assert not offers(message)
    write(tmp_path, [f"train/{name}/{name}_1.JPEG" for name in classes])

    assert error_of(for_training, flags).endswith(f"Move them into {tmp_path}/val.")
    (tmp_path / "val").mkdir()
    for name in validation:
        (tmp_path / name).rename(tmp_path / "val" / name)

    assert f"Unpack ILSVRC2012_devkit_t12.tar.gz in {tmp_path}," in error_of(for_training, flags)
    public_layouts.imagenet_devkit(tmp_path, classes, truth=[8, 3])
    assert api.read(Config(**flags)).test_labels.tolist() == [2, 7]


def imagenette_without_validation(root):
    write(root, [f"train/{name}/{k}.JPEG" for name in IMAGENETTE_CLASSES for k in range(2)])


def own_classes(root):
    write(root, [f"{split}/{path}" for split in ("train", "val") for path in IMAGES])


def own_sites(root):
    write(root, [f"{site}/{path}" for site in ("north", "south") for path in IMAGES])


def own_table(root):
    pixels = ",".join(f"pixel{k}" for k in range(64))
    write(
        root,
        [],
        {"a.csv": [f"{pixels},label", *(f"{f'{20 * k},' * 64}{k % 2}" for k in range(10))]},
    )


def table_with_another_label_column(root):
    own_table(root)
    (root / "a.csv").write_text((root / "a.csv").read_text().replace("label", "kind"))


@pytest.mark.parametrize(
    "dataset, build",
    [
        ("imagenette", imagenette_without_validation),
        ("imagenette", own_classes),
        ("imagenet", own_classes),
        ("mnist", table_with_another_label_column),
        ("folder", own_table),
        ("table", table_with_another_label_column),
    ],
)
def test_the_advice_of_other_loaders_works(dataset, build, tmp_path, monkeypatch):
    monkeypatch.setenv("CCL_DOWNLOAD", "0")
    build(tmp_path)
    assert follow(for_training, {"dataset": dataset, "data_dir": str(tmp_path)}, tmp_path) > 0


@pytest.mark.parametrize("dataset", ["table", "mnist"])
@pytest.mark.parametrize(
    "columns, expected",
    [
        ({}, None),
        ({"label": [""] * 10}, None),
        ({"label": [""] * 10, "kind": "ab" * 5}, "kind"),
        ({"level 2": "01" * 5}, "level 2"),
        ({"file": "abcdefghij", "source": "a" * 10}, None),
        ({"kind": [*"ababababa", ""]}, None),
        # A numeric column that is not selected would be a 65th pixel.
        ({"camera": "ab" * 5, "digit": "01" * 5}, "digit"),
        ({"age": "34" * 5, "digit": "01" * 5}, None),
    ],
)
def test_a_table_offers_only_a_label_column_that_works(dataset, columns, expected, tmp_path):
    columns = {f"pixel{k}": "1234512345" for k in range(64)} | columns
    rows = [columns, *zip(*columns.values(), strict=True)]
    write(tmp_path, [], {"a.csv": [",".join(row) for row in rows]})
    flags = {"dataset": dataset, "data_dir": str(tmp_path)}
    message = error_of(for_training, flags)
    assert "label column" in message
    assert [offer["label_column"] for offer in offers(message)] == ([expected] if expected else [])
    follow(for_training, flags, tmp_path)


def test_a_table_offers_no_label_column_if_the_flag_does_not_apply(tmp_path):
    root = tmp_path / "table"
    root.mkdir()
    table_with_another_label_column(root)
    archive = shutil.make_archive(root, "zip", root)
    mnist = {"dataset": "mnist", "data_dir": str(root)}
    config = Config(domain=(f"table:{root}",))
    for message in (
        error_of(for_training, mnist | {"data_dir": archive}),
        error_of(for_training, mnist | {"verify_checksums": True}),
        error_of(lambda _: sources.read_source(config, ("table", str(root)), 8), {}),
    ):
        assert "has no label column" in message and not offers(message)


@pytest.mark.parametrize("dataset", ["cifar10", "mnist"])
def test_published_datasets_offer_no_flags_for_folders(dataset, tmp_path):
    own_sites(tmp_path)
    message = error_of(for_training, {"dataset": dataset, "data_dir": str(tmp_path)})
    assert "--template" in message and not offers(message)


def test_further_domains_offer_no_flags(tmp_path):
    config = Config(domain=(f"folder:{tmp_path}",))
    own_sites(tmp_path)
    message = error_of(lambda _: sources.read_source(config, ("folder", str(tmp_path)), 8), {})
    assert "--template" in message and not offers(message)


def test_an_offer_that_fails_is_replaced_by_its_problem(tmp_path):
    write(tmp_path, ["patient_1/a.png", "patient_2/b.png"])
    message = error_of(for_sites, {"root": tmp_path})
    assert "also failed" in message and not offers(message)


def test_an_offer_keeps_the_files_that_are_already_skipped(tmp_path):
    write(tmp_path, [*IMAGES, "old/a.png", "unlabeled/b.png"])
    assert {"skip": "old,unlabeled"} in offers(
        error_of(for_sites, {"root": tmp_path, "skip": "old"})
    )


@pytest.mark.parametrize("images, helps", [(IMAGES, True), (FLAT, False)])
def test_another_partition_is_offered_only_if_it_helps(images, helps, tmp_path):
    write(tmp_path, images)
    message = error_of(for_training, {"data_dir": str(tmp_path), "partition": "sites"})
    assert ({"partition": "iid"} in offers(message)) == helps
