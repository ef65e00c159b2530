"""DICOM and HEIC files: their pixels, their patients, and what happens without their packages."""

import pathlib

import numpy as np
import pytest
from PIL import Image

from ccl_jax.data import _heic, datasets, dicom, images
from ccl_jax.data.sets.folders import Layout, find_sites
from tests.data import dicom_files
from tests.support import site_photos


def grey(path):
    return images.decode(path.read_bytes())[..., 0].ravel().tolist()


def sample(name):
    pydicom = pytest.importorskip("pydicom")
    return pathlib.Path(pydicom.__file__).parent / "data/test_files" / name


# Stored values of a CT image; after rescaling they are -1000, -160, 40, 140, 240 and 1000 HU.
CT = np.array([[12, 432, 532], [582, 632, 1012]], np.uint16)
RESCALING = {"RescaleSlope": 2, "RescaleIntercept": -1024}
WINDOW = {"WindowCenter": [40, 500], "WindowWidth": [400, 2000]}
# ((HU - 39.5) / 399 + 0.5) * 255, from section C.11.2.1.2 of part 3 of the standard.
WINDOWED = [0, 0, 128, 192, 255, 255]


def test_rescaling_and_the_first_window_are_applied(tmp_path):
    assert grey(dicom_files.write(tmp_path / "a", CT, **RESCALING, **WINDOW)) == WINDOWED


def test_monochrome1_is_inverted(tmp_path):
    path = dicom_files.write(tmp_path / "a", CT, "", "MONOCHROME1", **RESCALING, **WINDOW)
    assert grey(path) == [255 - value for value in WINDOWED]


def test_enhanced_files_have_their_window_in_functional_groups(tmp_path):
    pydicom = pytest.importorskip("pydicom")
    group, rescaling, window = (pydicom.Dataset() for _ in range(3))
    rescaling.update(RESCALING)
    window.update(WINDOW)
    group.PixelValueTransformationSequence, group.FrameVOILUTSequence = [rescaling], [window]
    path = dicom_files.write(tmp_path / "a", CT, SharedFunctionalGroupsSequence=[group])
    assert grey(path) == WINDOWED


def test_a_lookup_table_takes_precedence_over_the_window(tmp_path):
    table = pytest.importorskip("pydicom").Dataset()
    table.add_new("LUTDescriptor", "US", [3, 1, 12])
    table.add_new("LUTData", "US", [0, 819, 4095])
    pixels = np.array([[0, 1, 2, 3]], np.uint16)
    path = dicom_files.write(tmp_path / "a", pixels, VOILUTSequence=[table], **WINDOW)
    assert grey(path) == [0, 0, 51, 255]


def test_without_a_window_only_deep_images_are_stretched(tmp_path):
    pixels = np.array([[10, 20, 60]])
    deep = dicom_files.write(tmp_path / "deep", pixels.astype(np.uint16))
    plain = dicom_files.write(tmp_path / "plain", pixels.astype(np.uint8))
    assert (grey(deep), grey(plain)) == ([0, 51, 255], [10, 20, 60])
    assert (
        "1 of 2 images are DICOM files without a window" in images.reading_notes([deep, plain])[1]
    )


@pytest.mark.parametrize(
    "name", ["CT_small.dcm", "MR_small.dcm", "MR_small_RLE.dcm", "MR_small_bigendian.dcm"]
)
def test_grey_samples_are_proportional_to_pydicoms_result(name):
    import pydicom

    dataset = pydicom.dcmread(sample(name))
    rescaled = pydicom.pixels.apply_modality_lut(dataset.pixel_array, dataset)
    expected = pydicom.pixels.apply_voi_lut(rescaled, dataset).ravel()
    # The window of the MR image maps to the range of int16. The CT image has no window.
    limits = (-(2**15), 2**15 - 1) if "WindowWidth" in dataset else (expected.min(), expected.max())
    expected = np.interp(expected, limits, (0, 255))
    np.testing.assert_allclose(grey(sample(name)), expected, atol=0.501)  # Rounding to 8 bits.


def test_colour_samples_equal_pydicoms_result():
    pydicom = pytest.importorskip("pydicom")
    for name in ("examples_rgb_color.dcm", "SC_ybr_full_422_uncompressed.dcm"):
        expected = pydicom.dcmread(sample(name)).pixel_array
        np.testing.assert_array_equal(images.decode(sample(name).read_bytes()), expected)
    dataset = pydicom.dcmread(sample("examples_palette.dcm"))
    expected = pydicom.pixels.apply_color_lut(dataset.pixel_array, dataset) / 257
    found = images.decode(sample("examples_palette.dcm").read_bytes())
    np.testing.assert_allclose(found, expected, atol=0.501)


def lookup_table(descriptor, entries):
    table = pytest.importorskip("pydicom").Dataset()
    table.add_new("LUTDescriptor", "US", descriptor)
    table.add_new("LUTData", "OW", entries.tobytes())
    return [table]


@pytest.mark.parametrize("dtype", ["u1", "<u2"])
def test_a_long_lookup_table_with_8_bit_entries(dtype, tmp_path):
    table = lookup_table([4096, 0, 8], (np.arange(4096) // 16).astype(dtype))
    path = dicom_files.write(tmp_path / "a", np.uint16([[0, 800, 4095]]), VOILUTSequence=table)
    assert grey(path) == [0, 50, 255]


def test_a_12_bit_modality_table(tmp_path):
    table = lookup_table([3, 5, 12], np.array([4000, 800, 0], "<u2"))
    path = dicom_files.write(tmp_path / "a", np.uint16([[0, 6, 9]]), ModalityLUTSequence=table)
    assert grey(path) == [255, 51, 0]


@pytest.mark.parametrize(
    "fields, expected",
    [
        ({"RescaleSlope": None, "RescaleIntercept": None}, [0, 51, 102, 255]),
        ({"PresentationLUTShape": "INVERSE"}, [255, 204, 153, 0]),
        ({"PresentationLUTShape": "INVERSE", "interpretation": "MONOCHROME1"}, [255, 204, 153, 0]),
        ({"PixelPaddingValue": 0}, [0, 0, 64, 255]),
        ({"PixelPaddingValue": 50, "PixelPaddingRangeLimit": 20}, [0, 255, 0, 0]),
        ({"RescaleSlope": 0.01, "WindowCenter": 0.125, "WindowWidth": 0.25}, [0, 102, 204, 255]),
    ],
)
def test_unusual_headers(fields, expected, tmp_path):
    assert (
        grey(dicom_files.write(tmp_path / "a", np.uint16([[0, 10, 20, 50]]), **fields)) == expected
    )


def test_float_pixels_with_a_window(tmp_path):
    path = dicom_files.write(tmp_path / "a", CT, WindowCenter=0.5, WindowWidth=1, BitsAllocated=32)
    dataset = pytest.importorskip("pydicom").dcmread(path)
    del dataset.PixelData, dataset.BitsStored, dataset.HighBit, dataset.PixelRepresentation
    dataset.FloatPixelData = np.float32([-1, 0, 0.2, 0.4, 1, np.nan]).tobytes()
    dataset.save_as(path)
    assert grey(path) == [0, 0, 51, 102, 255, 0]


def test_a_big_endian_palette(tmp_path):
    pydicom = pytest.importorskip("pydicom")
    path = dicom_files.write(tmp_path / "a", np.uint8([[0, 1]]), "", "PALETTE COLOR")
    dataset = pydicom.dcmread(path)
    for colour in ("Red", "Green", "Blue"):
        dataset.add_new(f"{colour}PaletteColorLookupTableDescriptor", "US", [2, 0, 16])
        dataset.add_new(f"{colour}PaletteColorLookupTableData", "OW", bytes([0x33, 0, 0xFF, 0]))
    dataset.file_meta.TransferSyntaxUID = pydicom.uid.ExplicitVRBigEndian
    pydicom.dcmwrite(path, dataset)
    assert grey(path) == [51, 254]


@pytest.mark.parametrize("shape, interpretation", [((32, 40), "MONOCHROME2"), ((32, 40, 3), "RGB")])
@pytest.mark.parametrize(
    "syntax, codec, options",
    [
        ("JPEGLosslessSV1", "jpeg8", {"lossless": True, "bitspersample": 16}),
        ("JPEGLSLossless", "jpegls", {}),
        ("HTJ2KLossless", "htj2k", {"reversible": True}),
    ],
)
def test_lossless_compression_keeps_the_pixels(
    syntax, codec, options, shape, interpretation, tmp_path
):
    codecs, pydicom = pytest.importorskip("imagecodecs"), pytest.importorskip("pydicom")
    pixels = np.random.default_rng(0).integers(0, 4096, shape, np.uint16) * 8
    path = dicom_files.write(tmp_path / "a", pixels, "", interpretation)
    expected = images.decode(path.read_bytes())
    dataset = pydicom.dcmread(path)
    frame = getattr(codecs, f"{codec}_encode")(pixels, **options)
    dataset.PixelData = pydicom.encaps.encapsulate([bytes(frame)])
    dataset.file_meta.TransferSyntaxUID = getattr(pydicom.uid, syntax)
    dataset.save_as(path)
    np.testing.assert_array_equal(images.decode(path.read_bytes()), expected)
    dataset.file_meta.TransferSyntaxUID = pydicom.uid.MPEG2MPML
    dataset.save_as(path)
    with pytest.raises(images.UnreadableImage, match=r"MPEG2.*not supported"):
        images.decode(path.read_bytes())


def test_objects_that_are_not_images_are_skipped_and_counted(tmp_path):
    site_photos.folders(tmp_path, {"red": 5, "blue": 5})
    for number, name in enumerate(["rtdose.dcm", "rtdose_1frame.dcm", "liver_1frame.dcm"]):
        (tmp_path / f"red/IM{number}").write_bytes(sample(name).read_bytes())
    notes = "\n".join(datasets.load("folder", tmp_path).notes)
    assert "used 10 of 13 files" in notes
    assert "(RT Dose): red/IM0 and 1 more" in notes and "(Segmentation): red/IM2" in notes


def test_a_truncated_file_is_unreadable(tmp_path):
    content = dicom_files.write(tmp_path / "a", np.zeros((8, 8), np.uint16)).read_bytes()
    with pytest.raises(images.UnreadableImage, match="cannot be decoded"):
        images.decode(content[:-20])


def write_scans(root, identifiers):
    """Ten patients with two files each, which have no suffix."""
    for number in range(20):
        path = root / ("sick", "well")[number // 10] / f"IM{number:04}"
        dicom_files.write(path, np.full((8, 8), number, np.uint8), **identifiers(number // 2))


@pytest.mark.parametrize(
    "identifiers",
    [
        lambda number: {"patient": f"MRN{number}"},
        lambda number: {"patient": "Anonymous", "StudyInstanceUID": f"1.2.{number}"},
    ],
)
def test_patients_come_from_the_headers(identifiers, tmp_path):
    write_scans(tmp_path, identifiers)
    dataset = datasets.load("folder", tmp_path, image_size=8)
    train, test = (each[:, 0, 0, 0] // 2 for each in (dataset.train_images, dataset.test_images))
    assert len(test) == 4 and not set(train) & set(test)
    assert len(set(zip(train, dataset.train_groups, strict=True))) == 8
    assert any("the DICOM headers stays on one side" in note for note in dataset.notes)


def test_a_converted_copy_replaces_its_original(tmp_path):
    site_photos.folders(tmp_path, {"red": 5, "blue": 5})
    dicom_files.write(tmp_path / "red/000.dcm", CT)
    dataset = datasets.load("folder", tmp_path)
    assert len(dataset.train_labels) + len(dataset.test_labels) == 10
    assert any("converted copy" in note and "red/000.dcm" in note for note in dataset.notes)


@pytest.mark.parametrize(
    "module, suffix, package", [(dicom, ".dcm", "pydicom"), (_heic, ".HEIC", "pillow-heif")]
)
def test_a_missing_package_is_named(module, suffix, package, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "is_installed", lambda: False)
    site_photos.folders(tmp_path, {"a/red": 5, "a/blue": 5, "b/red": 5, "b/blue": 5})
    (tmp_path / "west/red").mkdir(parents=True)
    (tmp_path / f"west/red/1{suffix}").write_bytes(b"")
    notes = "\n".join(find_sites(tmp_path, Layout())["a"].manifest.account())
    assert f"pip install {package}" in notes and "neither sites nor classes: west." in notes
    with pytest.raises(ValueError, match=f"pip install {package}"):
        datasets.load("folder", tmp_path / "west")


def test_heic_photographs_are_read_upright(tmp_path):
    pillow_heif = pytest.importorskip("pillow_heif")
    pixels = np.zeros((32, 64, 3), np.uint8)
    pixels[:, :32] = (200, 30, 30)
    exif = Image.Exif()
    exif[0x0112] = 6  # A viewer turns the image clockwise, so that its left half is on top.
    for name in ("a/1.HEIC", "a/2.heic", "b/1.heic", "b/2.heif"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        pillow_heif.from_pillow(Image.fromarray(pixels)).save(tmp_path / name, exif=exif.tobytes())
    decoded = images.decode((tmp_path / "a/1.HEIC").read_bytes())
    assert decoded.shape == (64, 32, 3)
    np.testing.assert_allclose(decoded[[8, 56], 16], [(200, 30, 30), (0, 0, 0)], atol=8)  # Lossy.
    dataset = datasets.load("folder", tmp_path)
    assert len(dataset.train_labels) + len(dataset.test_labels) == 4
