"""Patients in label files and paths, their spellings, and the account of all files."""

import collections
import random
import re

import numpy as np
import pytest

from ccl_jax.data import datasets
from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.folders import Layout, find_several, find_sites
from ccl_jax.runs import api
from ccl_jax.runs.adapters.images import selection
from ccl_jax.runs.config import Config
from tests.data import dicom_files
from tests.data.sets.exports import touch
from tests.support import site_photos

COLOURS, SITES = ("red", "blue"), ("north", "south", "west")


def notes_of(sites):
    manifest = next(iter(sites.values())).manifest
    return "\n".join(
        [*(note for each in sites.values() for note in each.notes), *manifest.account()]
    )


def groups_of(sites):
    return {name for each in sites.values() for name in (*each.train.groups, *each.test.groups)}


def generate(root, rng):
    """Writes a random collection; returns the true patient of each file, and the fault if any."""
    layout = rng.choice(["labels", "labels by site", "patient file", "patient folders", "dicom"])
    fault = rng.choice([None, None, "quote", "marker"]) if "folders" not in layout else None
    sites = SITES[: rng.randint(2, 3)]
    patients, first_listed, tables = {}, {}, collections.defaultdict(list)
    for index, site in enumerate(sites):
        counter = iter(range(1000))  # Every camera counts from 0.
        for number in range(20 * index + 1, 20 * index + rng.randint(7, 11)):
            label = COLOURS[number % 2]
            for _ in range(rng.randint(1, 3)):
                name = f"IMG_{next(counter):04}"
                spelled = rng.choice(["{}", "{:03}", " {}", "{}.0"]).format(number)
                path = f"{site}/{label}/{name}.png"
                if layout == "dicom":
                    path = path.removesuffix(".png")
                    dicom_files.write(root / path, np.zeros((2, 2), np.uint8), spelled)
                elif layout == "patient folders":
                    folder = rng.choice(["patient_{}", "Patient {:03}"]).format(number)
                    path = f"{site}/{label}/{folder}/{name}.png"
                elif layout == "patient file":
                    tables["patients.csv"].append([f"{name}.png", spelled, site])
                elif layout == "labels":
                    path = f"images/{site}_{name}.png"
                    cells = [
                        rng.choice([text, text, text.title(), f"{text}."]) for text in (site, label)
                    ]
                    tables["labels.csv"].append([path, spelled, *cells])
                else:
                    path = f"{site}/{name}.png"
                    tables[f"{site}/labels.csv"].append([f"{name}.png", spelled, site, label])
                touch(root, path)
                patients[str(root / path)] = number
                for table in tables:
                    first_listed.setdefault(table, str(root / path))
    for name, rows in tables.items():
        if fault == "quote":
            rows[-2][1] = f'"{rows[-2][1]}'
        elif fault == "marker":
            rows[0][1] = rng.choice(["", "NA", "#N/A", "unknown"])
            del patients[first_listed[name]]
        header = [
            "image",
            rng.choice(["patient_id", "Patient No.", "subject"]),
            "hospital",
            "label",
        ]
        separator = rng.choice(",;\t")
        lines = [separator.join(row) for row in [header[: len(rows[0])], *rows]]
        (root / name).write_text("\n".join(lines), rng.choice(["utf-8", "utf-8-sig", "utf-16"]))
    clutter = ["README.md", "notes.xlsx", "east/red/scan.raw", "north/LICENSE", "south/todo.txt"]
    touch(root, *rng.sample(clutter, rng.randint(0, len(clutter))))
    return patients, fault if tables else None


@pytest.mark.parametrize("seed", range(30))
def test_every_file_is_accounted_for_and_no_patient_is_split(seed, tmp_path):
    patients, fault = generate(tmp_path, random.Random(seed))
    if fault == "quote":
        with pytest.raises(ValueError, match="unclosed quotation mark"):
            find_sites(tmp_path, Layout())
        return
    sites = find_sites(tmp_path, Layout())
    manifest, notes = next(iter(sites.values())).manifest, notes_of(sites)
    skipped = [row for row in manifest.rows if row.skipped not in ("", "label file")]
    on_disk = [str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()]
    assert sorted(str(row.file) for row in manifest.rows) == sorted(on_disk)
    assert f"used {len(on_disk) - len(skipped)} of {len(on_disk)} files" in notes
    train = [str(path) for each in sites.values() for path in each.train.paths]
    test = [str(path) for each in sites.values() for path in each.test.paths]
    assert sorted(train + test) == sorted(str(tmp_path / str(row.file)) for row in manifest.images)
    assert set(patients) <= set(train + test) and 2 <= len(sites) <= 3
    assert all(len(each.class_names) == 2 for each in sites.values())
    assert {patients.get(path) for path in train} & {patients.get(path) for path in test} <= {None}
    assert ("have no patient" in notes) == (fault == "marker")


@pytest.mark.parametrize(
    "one, other",
    [
        ("007", "7"),
        ("7.0", "7"),
        ("P-01", "p1"),
        ("red.", "Red"),
        ("ｒｅｄ", "red"),
        ("a b", "a_b"),
    ],
)
def test_spellings_of_one_value(one, other):
    assert spelling.key(one) == spelling.key(other)


@pytest.mark.parametrize(
    "one, other",
    [("1.05", "1.5"), ("1-23", "12-3"), ("-1", "1"), ("A+", "A-"), ("100", "10"), (".", ",")],
)
def test_different_values(one, other):
    assert spelling.key(one) != spelling.key(other)


def listed(root, header, row):
    return site_photos.listed(root, header, [row(number) for number in range(40)])


def test_merged_spellings_are_reported_in_every_column(tmp_path):
    def row(k):
        return (
            "red." if k == 0 else COLOURS[k // 2 % 2],
            f"{k // 2:0{1 + k % 2 * 2}}",
            "N" * (k == 1) or "ns"[k // 20],
        )

    sites = find_sites(listed(tmp_path, "label,patient,site", row), Layout())
    assert list(sites) == ["n", "s"] and sites["n"].class_names == ("blue", "red")
    assert len(groups_of(sites)) == 20
    assert all(text in notes_of(sites) for text in ("'red' = 'red.'", "'n' = 'N'", "'0' = '000'"))


def test_letters_in_both_cases_are_different_classes(tmp_path):
    root = listed(tmp_path, "label", lambda k: ("aA"[k % 2],))
    assert datasets.load("folder", root).class_names == ("A", "a")


@pytest.mark.parametrize("marker", ["n/a", "#DIV/0!", "NaN"])
@pytest.mark.parametrize(
    "column, message", [(0, "have no label"), (1, "no value in the column site")]
)
def test_a_marker_is_an_empty_cell(marker, column, message, tmp_path):
    def row(k):
        cells = [COLOURS[k % 2], SITES[k // 20]]
        cells[column] = marker if k == 3 else cells[column]
        return cells

    with pytest.raises(ValueError, match=message) as error:
        find_sites(listed(tmp_path, "label,site", row), Layout())
    assert "003.png" in str(error.value)


def test_na_is_a_missing_patient_but_may_be_a_site(tmp_path):
    def row(k):
        return COLOURS[k % 2], "NA" if k < 10 else f"P{k}", ("NA", "EU")[k // 20]

    sites = find_sites(listed(tmp_path, "label,patient,site", row), Layout())
    assert list(sites) == ["EU", "NA"] and len(groups_of(sites)) == 40
    assert re.search(r"'NA'[^.]* patient [^.]*missing", notes_of(sites))
    assert re.search(r"'NA'[^.]* site [^.]*name", notes_of(sites))


def test_sites_may_number_their_own_patients(tmp_path):
    root = listed(
        tmp_path,
        "label,patient,site",
        lambda k: (COLOURS[k // 2 % 2], f"{k % 20 // 2}", SITES[k // 20]),
    )
    merged = find_sites(root, Layout())
    assert len(groups_of(merged)) == 10 and "--group_column=site/auto" in notes_of(merged)
    for setting in ("site/auto", "site/patient"):
        assert len(groups_of(find_sites(root, Layout(group_column=setting)))) == 20


def test_a_hospital_takes_precedence_over_a_body_site(tmp_path):
    root = listed(
        tmp_path,
        "label,site,hospital",
        lambda k: (COLOURS[k % 2], ("arm", "back")[k // 4 % 2], SITES[k // 20]),
    )
    sites = find_sites(root, Layout())
    assert list(sites) == ["north", "south"] and "--site_column=site" in notes_of(sites)


def test_cells_with_several_labels(tmp_path):
    root = listed(tmp_path, "label", lambda k: ("red|green" if k < 2 else COLOURS[k % 2],))
    with pytest.raises(ValueError, match=r"several labels.*red\|green"):
        datasets.load("folder", root)
    dataset = datasets.load("folder", root, label_column="label")
    assert dataset.num_classes == 3 and any("several labels" in note for note in dataset.notes)


def test_patients_in_a_second_file_are_used(tmp_path):
    root = listed(tmp_path, "label", lambda k: (COLOURS[k // 4 % 2],))
    rows = [f"{k:03}.png,P{k // 4}" for k in range(40)]
    (root / "patients.csv").write_text("\n".join(["image,patient_id", *rows]))
    for labels in (None, "labels.csv"):
        dataset = datasets.load("folder", root, labels=labels)
        assert dataset.class_names == ("blue", "red") and len(set(dataset.train_groups)) == 8


def test_a_shared_patient_file_is_not_ignored_by_separate_sites(tmp_path):
    site_photos.folders(tmp_path, {"a/red": 5, "b/red": 5})
    rows = [f"a/red/{k:03}.png,P{k}" for k in range(5)]
    (tmp_path / "patients.csv").write_text("\n".join(["image,patient_id", *rows]))
    sites = find_several(tmp_path, Layout(), lambda: [tmp_path / "a", tmp_path / "b"])
    assert list(sites) == ["a", "b"] and groups_of(sites) > {f"P{k}" for k in range(5)}


@pytest.mark.parametrize("other", ["red.", "ｒｅｄ"])
def test_site_folders_must_spell_a_class_alike(other, tmp_path):
    site_photos.folders(tmp_path, {"a/red": 5, "a/blue": 5, f"b/{other}": 5, "b/blue": 5})
    with pytest.raises(ValueError, match=f"'red' at a and '{other}' at b"):
        find_sites(tmp_path, Layout())


@pytest.mark.parametrize(
    "pattern",
    [
        "{label}/patient_{patient}/{k}.png",
        "subject{patient}/{label}/{k}.png",
        "{label}/patient{patient}_{k}.png",
    ],
)
def test_patients_in_paths(pattern, tmp_path):
    touch(
        tmp_path, *(pattern.format(label=COLOURS[k // 20], patient=k // 4, k=k) for k in range(40))
    )
    sites = find_sites(tmp_path, Layout())
    (found,) = sites.values()
    assert found.class_names == ("blue", "red") and len(groups_of(sites)) == 10
    assert not set(found.train.groups) & set(found.test.groups)


def test_people_can_still_be_users(tmp_path):
    site_photos.folders(
        tmp_path, {f"subject_{k}/{colour}": 5 for k in range(3) for colour in COLOURS}
    )
    config = Config(
        dataset="folder", data_dir=str(tmp_path), partition="users", agents=3, batch_size=2
    )
    assert len(set(api.divide(config).dataset.users)) == 3


def test_other_subfolders_are_groups_on_request(tmp_path):
    touch(tmp_path, *(f"{COLOURS[k // 20]}/{4711 + k // 4}/{k}.png" for k in range(40)))
    assert "--group_column=folders" in notes_of(find_sites(tmp_path, Layout()))
    assert len(groups_of(find_sites(tmp_path, Layout(group_column="folders")))) == 10


def test_sites_with_folders_named_after_people(tmp_path):
    people = ["Abe", "Bo", "Cy", "Di", "Ed", "Flo", "Gus", "Hal"]
    touch(
        tmp_path,
        *(f"{SITES[k // 8]}/{COLOURS[k // 4 % 2]}/{people[k // 2]}/{k}.png" for k in range(16)),
    )
    sites = find_sites(tmp_path, Layout(group_column="folders"))
    assert sites["south"].class_names == ("blue", "red") and len(groups_of(sites)) == 8


def test_classes_inside_patient_folders(tmp_path):
    touch(
        tmp_path,
        *(f"{SITES[k // 20]}/patient_{k // 4}/{COLOURS[k % 2]}/{k}.png" for k in range(40)),
    )
    assert "--labels=site/patient/class" in notes_of(find_sites(tmp_path, Layout()))
    sites = find_sites(tmp_path, Layout(labels="site/part/class"))
    assert sites["south"].class_names == ("blue", "red") and len(groups_of(sites)) == 10


def test_an_image_with_two_patients_is_refused(tmp_path):
    root = listed(tmp_path, "label,patient", lambda k: (COLOURS[k % 2], f"P{k}"))
    with (root / "labels.csv").open("a") as file:
        file.write("000.png,red,P9")
    with pytest.raises(ValueError, match=r"000\.png with the patients P0 and P9"):
        find_sites(root, Layout())


def test_sources_of_patients_are_connected(tmp_path):
    """The folders divide ten patients into visits, and the file lists only one image of each visit."""
    paths = [f"{COLOURS[k // 20]}/case_{k // 2}/{k}.png" for k in range(40)]
    touch(tmp_path, *paths)
    rows = [f"{paths[k]},P{k // 4}" for k in range(0, 40, 2)]
    (tmp_path / "patients.csv").write_text("\n".join(["image,patient", *rows]))
    assert groups_of(find_sites(tmp_path, Layout())) == {f"P{k}" for k in range(10)}


def test_streamed_images_and_domains_keep_their_groups(tmp_path):
    for name in "ab":
        listed(tmp_path / name, "label,patient", lambda k: (COLOURS[k // 4 % 2], f"P{k // 4}"))
    streamed = datasets.load("folder-full", tmp_path / "a")
    remaining = selection.select(Config(validation=0.25, seed=0), streamed).train_groups
    assert np.unique(remaining, return_counts=True)[1].tolist() == [4] * 6
    config = Config(dataset="folder", data_dir=str(tmp_path / "a"), partition="iid", agents=2)
    joined = api.divide(config.replace(domain=(f"folder:{tmp_path / 'b'}",))).dataset
    assert np.unique(joined.train_groups, return_counts=True)[1].tolist() == [4] * 16


@pytest.mark.parametrize("dtype, usual, odd", [(np.float32, 1, 255), (np.uint16, 255, 65535)])
def test_one_image_cannot_rescale_the_others(dtype, usual, odd, tmp_path):
    scales = np.where(np.arange(20) == 7, odd, usual)[:, None, None]
    images = (np.random.default_rng(0).uniform(size=(20, 8, 8)) * scales).astype(dtype)
    np.savez(tmp_path / "a.npz", images=images, labels=np.arange(20) % 2)
    with pytest.raises(ValueError, match="mixes pixel scales: image 7 "):
        datasets.load("npz", tmp_path / "a.npz")
