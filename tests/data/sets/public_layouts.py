"""Rebuilds the layouts of public datasets with generated images, and returns the truth about them."""

import io
from typing import NamedTuple

import numpy as np
from PIL import Image
from scipy.io import savemat


class Truth(NamedTuple):
    """What an image shows, who it is from, and its published split; "" if there is none."""

    label: str
    patient: str = ""
    split: str = ""


def _encoded():
    file = io.BytesIO()
    Image.fromarray(np.arange(64, dtype=np.uint8).reshape(8, 8)).save(file, "PNG")
    return file.getvalue()


_IMAGE = _encoded()


def write(root, images, tables=()):
    """Writes an image at each path, and the lines of each table."""
    texts = {name: "\n".join([*lines, ""]).encode() for name, lines in dict(tables).items()}
    for name, content in (dict.fromkeys(images, _IMAGE) | texts).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)


def busi(root):
    truth = {f"{c}/{c} ({k}).png": Truth(c) for c in ("benign", "normal") for k in range(1, 6)}
    masks = [path.replace(".png", "_mask.png") for path in truth]
    write(root, [*truth, *masks, "benign/benign (4)_mask_1.png"])
    return truth


def covid_radiography(root):
    truth = {f"{c}/images/{c}-{k}.png": Truth(c) for c in ("COVID", "Normal") for k in range(5)}
    write(root, [*truth, *(path.replace("images", "masks") for path in truth)])
    return truth


def tiny_imagenet(root):
    classes = ("n01443537", "n01629819", "n01641577")
    truth, tables = {}, {"wnids.txt": classes, "words.txt": [f"{c}\tsome, animal" for c in classes]}
    for c in classes:
        names = [f"{c}_{k}.JPEG" for k in range(6)]
        truth |= {f"train/{c}/images/{name}": Truth(c, split="train") for name in names}
        tables[f"train/{c}/{c}_boxes.txt"] = [
            f"{name}\t0\t{k % 2}\t63\t{60 + k % 3}" for k, name in enumerate(names)
        ]
    truth |= {f"val/images/val_{k}.JPEG": Truth(classes[k % 3], split="test") for k in range(6)}
    tables["val/val_annotations.txt"] = [
        f"val_{k}.JPEG\t{classes[k % 3]}\t{k % 2}\t{k}\t63\t62" for k in range(6)
    ]
    write(root, [*truth, *(f"test/images/test_{k}.JPEG" for k in range(6))], tables)
    return truth


def camelyon17(root):
    truth, lines = {}, [",patient,node,x_coord,y_coord,tumor,slide,center,split"]
    for k in range(24):
        slide = f"patient_{k // 4:03}_node_{k // 4 % 5}"
        truth[f"patches/{slide}/patch_{slide}_x_{k}00_y_9.png"] = Truth(str(k % 2), str(k // 4))
        lines.append(f"{k},{k // 4:03},{k // 4 % 5},{k}00,9,{k % 2},{k // 4},{k // 12},0")
    write(root, truth, {"metadata.csv": lines})
    return truth


def breast_histopathology(root):
    truth = {
        f"{patient}/{c}/{patient}_idx5_x{k}01_y51_class{c}.png": Truth(c, str(patient))
        for patient in range(8863, 8875)
        for c in "01"
        for k in range(2)
    }
    write(root, truth)
    return truth


def breakhis(root):
    subtypes = {"adenosis": "benign", "fibroadenoma": "benign"}
    subtypes |= {"ductal_carcinoma": "malignant", "lobular_carcinoma": "malignant"}
    truth = {}
    for number, (subtype, c) in enumerate([*subtypes.items()] * 3):
        slide = f"SOB_{c[0].upper()}_{subtype[0].upper()}_14-{2523 + 97 * number}"
        for zoom in (40, 100):
            folder = f"BreaKHis_v1/histology_slides/breast/{c}/SOB/{subtype}/{slide}/{zoom}X"
            truth[f"{folder}/{slide}-{zoom}-001.png"] = Truth(c, slide)
    write(root, truth)
    return truth


def oxford_pets(root):
    truth, lists = {}, {"train": [], "test": []}
    for number, breed in enumerate(("Abyssinian", "Bengal", "american_bulldog"), 1):
        for k in range(1, 7):
            split = "test" if k > 4 else "train"
            truth[f"images/{breed}_{k}.jpg"] = Truth(breed, split=split)
            lists[split].append(f"{breed}_{k} {number} {1 + number // 3} {1 + number % 2}")
    comments = ["#Image CLASS-ID SPECIES BREED ID", "#SPECIES: 1:Cat 2:Dog"]
    tables = {
        "annotations/list.txt": [*comments, *lists["train"], *lists["test"]],
        "annotations/trainval.txt": lists["train"],
        "annotations/test.txt": lists["test"],
    }
    masks = [path.replace("images", "annotations/trimaps").replace("jpg", "png") for path in truth]
    write(root, [*truth, *masks], tables)
    return truth


def chexpert(root):
    """The truth is the column Cardiomegaly, in which -1 means uncertain and a blank unmentioned."""
    truth, tables, images = {}, {}, []
    for name, split, patients in (("train", "train", range(16)), ("valid", "test", range(16, 20))):
        lines = tables[f"{name}.csv"] = [
            "Path,Sex,Age,Frontal/Lateral,No Finding,Cardiomegaly,Edema"
        ]
        for k in patients:
            label = ("0.0", "1.0", "-1.0", "")[k % (4 if split == "train" else 2)]
            for view in ("Frontal", "Lateral"):
                images.append(f"{name}/patient{k:05}/study1/view_{view.lower()}.jpg")
                cells = [
                    "MF"[k % 2],
                    str(30 + k),
                    view,
                    "1.0" * (k % 4 == 0),
                    label,
                    f"{k // 2 % 2}.0",
                ]
                lines.append(",".join([f"CheXpert-v1.0-small/{images[-1]}", *cells]))
                if label:
                    truth[images[-1]] = Truth(label, str(k), split)
    write(root, images, tables)
    return truth


def stanford_cars(root):
    def annotations(path, labelled):
        fields = ["bbox_x1", "bbox_y1", *["class"] * labelled, "fname"]
        rows = [(1 + k % 2, 2 + k % 3, *[1 + k % 3] * labelled, f"{k:05}.jpg") for k in range(12)]
        savemat(path, {"annotations": np.array(rows, [(field, object) for field in fields])})

    truth = {
        f"cars_{split}/{k:05}.jpg": Truth(str(1 + k % 3), split=split)
        for split in ("train", "test")
        for k in range(12)
    }
    write(root, truth, {"devkit/README.txt": ["The development kit."]})
    annotations(root / "devkit/cars_train_annos.mat", labelled=True)
    annotations(root / "devkit/cars_test_annos.mat", labelled=False)
    annotations(root / "cars_test_annos_withlabels.mat", labelled=True)
    return truth


def chest_xray14(root):
    findings = ("No Finding", "Effusion", "Mass", "Effusion|Mass")
    truth = {}
    lines = [
        "Image Index,Finding Labels,Follow-up #,Patient ID,Patient Gender,OriginalImage[Width,Height],"
    ]
    boxes = ["Image Index,Finding Label,Bbox [x,y,w,h],,,"]
    lists = {"train": [], "test": []}
    for k in range(24):
        name, label, split = (
            f"{k // 2:08}_{k % 2:03}.png",
            findings[k % 4],
            ("train", "test")[k >= 16],
        )
        truth[f"images_00{1 + k // 12}/images/{name}"] = Truth(label, str(k // 2), split)
        lines.append(f"{name},{label},{k % 2},{k // 2},{'MF'[k // 2 % 2]},2500,2048")
        lists[split].append(name)
        if k > 16 and k % 4:
            boxes += [f"{name},{each},1.5,2.5,3.5,4.5" for each in label.split("|")]
    tables = {"Data_Entry_2017.csv": lines, "BBox_List_2017.csv": boxes}
    write(
        root, truth, tables | {"train_val_list.txt": lists["train"], "test_list.txt": lists["test"]}
    )
    return truth


def intel_scenes(root):
    truth = {
        f"seg_{split}/seg_{split}/{c}/{k}.jpg": Truth(c, split=split)
        for split in ("train", "test")
        for c in ("forest", "sea")
        for k in range(3)
    }
    write(root, [*truth, "seg_pred/seg_pred/7.jpg"])
    return truth


def imagenet_devkit(root, classes, truth):
    """Writes the labels of ImageNet's validation images, which count the classes from 1."""
    data = "ILSVRC2012_devkit_t12/data"
    write(root, [], {f"{data}/ILSVRC2012_validation_ground_truth.txt": map(str, truth)})
    synsets = np.array([*enumerate(classes, 1)], [("ILSVRC2012_ID", float), ("WNID", object)])
    savemat(root / data / "meta.mat", {"synsets": synsets})
