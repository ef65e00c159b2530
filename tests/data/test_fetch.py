"""Published files come whole or not at all, from a server of the tests that fails in every way."""

import dataclasses
import gzip
import hashlib
import http.server
import io
import socket
import subprocess
import sys
import threading
import time
import types
from urllib.parse import urlsplit

import numpy as np
import pooch
import pytest
from PIL import Image

from ccl_jax.data import datasets, fetch
from ccl_jax.data.sets import photographs
from ccl_jax.runs import api
from ccl_jax.runs.config import Config
from tests.data.conftest import idx_bytes

USUAL_PLACES = fetch.usual_places
"""The true one, which tests/conftest.py replaces."""

LABELS = [3, 1, 4, 1, 5, 9]
ARCHIVE = "/~kriz/cifar-10-binary.tar.gz"


class Server(http.server.ThreadingHTTPServer):
    """Serves `files`; each of the first requests is answered by one of `faults`.

    Attributes:
      files: Path -> content.
      faults: Functions of the request's handler; None answers as usual.
      asked: The path of each request.
    """

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.files, self.faults, self.asked = {}, [], []
        self.url = f"http://127.0.0.1:{self.server_port}"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.asked.append(self.path)
        fault = self.server.faults.pop(0) if self.server.faults else None
        (fault or usual)(self)

    def answer(self, status, content=b"", **headers):
        self.send_response(status)
        for name, value in ({"Content_Length": len(content)} | headers).items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass


def usual(handler):
    content = handler.server.files.get(handler.path)
    if content is None:
        return handler.answer(404, b"<html>not found</html>")
    return handler.answer(200, content)


def status(code, **headers):
    return lambda handler: handler.answer(code, b"<html>try later</html>", **headers)


def login_page(handler):
    handler.answer(200, b"<!DOCTYPE html><title>Log in</title>")


def redirect(path):
    def answer(handler):
        return usual(handler) if handler.path == path else handler.answer(302, Location=path)

    return answer


def breaks_off(handler):
    """In the middle of what is asked for."""
    content = handler.server.files[handler.path]
    handler.answer(200, content[: len(content) // 2], Content_Length=len(content))


def stalls(handler):
    time.sleep(2 * fetch.TIMEOUT_SECONDS)


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server with nothing on it; data are looked for below `tmp_path` only."""
    server = Server()
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.setenv(name, "127.0.0.1")
    for name in ("TORCH_HOME", "TFDS_DATA_DIR", "KERAS_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("CCL_DOWNLOAD", "1")
    monkeypatch.setenv("CCL_MIRROR", server.url)
    monkeypatch.setattr(fetch, "usual_places", USUAL_PLACES)
    monkeypatch.setattr(fetch, "TIMEOUT_SECONDS", 0.5)
    monkeypatch.setattr(pooch.core, "time", types.SimpleNamespace(sleep=lambda seconds: None))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    yield server
    server.shutdown()
    server.server_close()


@pytest.fixture
def publish(server, monkeypatch):
    """A function that puts small files on the server in place of a dataset's published ones."""

    def put(name, *contents):
        source, files = datasets.REGISTRY[name], []
        for file, content in zip(source.download.files, contents, strict=True):
            server.files[urlsplit(file.url).path] = content
            checksum = hashlib.sha256(content).hexdigest()
            files += [file._replace(size=len(content), sha256=checksum)]
        small = source._replace(download=source.download._replace(files=tuple(files)))
        monkeypatch.setitem(datasets.REGISTRY, name, small)

    return put


@pytest.fixture
def cifar10(publish, write_tar, tmp_path):
    """CIFAR-10 with six images on the server: its archive."""
    rng = np.random.default_rng(0)
    names = [*(f"data_batch_{k}.bin" for k in range(1, 6)), "test_batch.bin"]
    images = (bytes([label]) + rng.bytes(3072) for label in LABELS)
    members = {f"cifar-10-batches-bin/{n}": i for n, i in zip(names, images, strict=True)}
    content = write_tar(tmp_path / "made.tar.gz", members).read_bytes()
    publish("cifar10", content)
    return content


def check_cifar10(dataset):
    assert [*dataset.train_labels, *dataset.test_labels] == LABELS


def test_downloaded_once_into_the_users_cache(server, cifar10, tmp_path, capsys):
    check_cifar10(datasets.load("cifar10"))
    assert server.asked == [ARCHIVE]
    folder = tmp_path / "cache/ccl_jax/data"
    archive = folder / "cifar10/cifar-10-binary.tar.gz"
    assert archive.read_bytes() == cifar10
    assert archive.stat().st_mode == (tmp_path / "made.tar.gz").stat().st_mode
    said = f"downloading cifar10 (0.0 MB) from {server.url[7:]} to {folder}/cifar10\n"
    assert capsys.readouterr().err == said

    again = datasets.load("cifar10", verify_checksums=False)
    check_cifar10(again)
    assert again.notes == (f"cifar10 is read from {folder}",)
    assert len(server.asked) == 1 and capsys.readouterr().err == ""


def test_a_server_that_fails_for_a_while(server, cifar10):
    server.files["/elsewhere"] = cifar10
    server.faults = [breaks_off, stalls, status(503), status(429), redirect("/elsewhere")]
    check_cifar10(datasets.load("cifar10", progress=False))
    assert server.asked == [*[ARCHIVE] * 5, "/elsewhere"]


@pytest.mark.parametrize(
    ("fault", "requests", "message"),
    [
        (
            status(404),
            2,
            "the server returned 404 Not Found. Select another server with mirror=.URL",
        ),
        (status(503), 5, "503 Server Error: Service Unavailable .*. Run the same command again"),
        (login_page, 5, "does not have the published SHA-256 .* a network's login page. Select"),
    ],
)
def test_a_server_that_never_sends_the_file(server, cifar10, tmp_path, fault, requests, message):
    server.faults = [fault] * requests
    with pytest.raises(ValueError, match=rf"^{server.url}/.*binary\.tar\.gz.*{message}"):
        datasets.load("cifar10", progress=False)
    assert len(server.asked) == requests
    assert not list(tmp_path.glob("cache/ccl_jax/data/**/*.tar.gz"))
    check_cifar10(datasets.load("cifar10", progress=False))


def test_nobody_answers(server, cifar10):
    with socket.socket() as closed:  # The test's own port, on which nothing listens.
        closed.bind(("127.0.0.1", 0))
        address = f"http://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(
            ValueError, match=rf"^{address}/.*: the download failed .*refused\)\. Run"
        ):
            datasets.load("cifar10", mirror=address, progress=False)


def test_a_file_that_an_interrupted_run_left_is_replaced(server, cifar10, tmp_path):
    (folder := tmp_path / "data/.cifar10.partial").mkdir(parents=True)
    (folder / "cifar-10-binary.tar.gz").write_bytes(cifar10[:50])
    check_cifar10(datasets.load("cifar10", tmp_path / "data", progress=False))
    assert not folder.exists()


def test_into_data_dir(server, cifar10, tmp_path):
    # Tables of something else are in nobody's way.
    (tmp_path / "new" / "weather").mkdir(parents=True)
    for name in ("may", "june"):
        (tmp_path / f"new/weather/{name}.csv").write_text("day,degrees\n1,20\n")
    check_cifar10(datasets.load("cifar10", tmp_path / "new", progress=False))
    check_cifar10(datasets.load("cifar10", tmp_path / "new", download=False))
    with pytest.raises(ValueError, match=r"path .*absent/new does not exist"):
        datasets.load("cifar10", tmp_path / "absent/new")
    # CIFAR-100 goes beside it, but not beside what may be CIFAR-100 in another form.
    server.faults = [status(404)] * 2
    with pytest.raises(ValueError, match="404 Not Found"):
        datasets.load("cifar100", tmp_path / "new", progress=False)
    (tmp_path / "new/own.arrow").touch()
    (tmp_path / "new/cifar10").rename(tmp_path / "moved")
    with pytest.raises(ValueError, match=r"own\.arrow, .* or omit `data_dir` to download them"):
        datasets.load("cifar100", tmp_path / "new")
    assert len(server.asked) == 3


@pytest.mark.parametrize("missing", [404, 403])  # S3 answers 403 where files may not be listed.
def test_a_mirror_may_have_all_files_in_one_folder(server, cifar10, missing):
    server.files = {"/mirror/cifar-10-binary.tar.gz": cifar10}
    server.faults = [status(missing)]
    check_cifar10(datasets.load("cifar10", mirror=f"{server.url}/mirror/", progress=False))
    assert server.asked == [f"/mirror{ARCHIVE}", *server.files]


def test_fashion_mnist_of_four_files(server, publish, monkeypatch, tmp_path):
    monkeypatch.setattr(datasets, "SYSTEM_DIR", tmp_path / "absent")
    images = np.random.default_rng(0).integers(0, 256, (5, 28, 28), np.uint8)
    labels = np.array([9, 0, 3], np.uint8)
    parts = (images[:3], labels, images[3:], labels[:2])
    publish("fmnist", *(gzip.compress(idx_bytes(part)) for part in parts))
    # The second file fails for good: the first one is kept, and is not taken for half of a set.
    server.faults = [None, status(404)]
    with pytest.raises(ValueError, match=r"train-labels-idx1-ubyte\.gz: the server returned 404"):
        datasets.load("fmnist", progress=False)
    dataset = datasets.load("fmnist", progress=False)
    np.testing.assert_array_equal(dataset.train_images[..., 0], images[:3])
    assert dataset.train_labels.tolist() == [9, 0, 3] and dataset.test_labels.tolist() == [9, 0]
    names = list(server.asked)
    assert names[0] == "/train-images-idx3-ubyte.gz" and names.count(names[0]) == 1
    # A file that the user has deleted is downloaded again, and no other.
    (fetch.cache() / "fashion-mnist" / "t10k-labels-idx1-ubyte.gz").unlink()
    assert datasets.load("fmnist", progress=False).test_labels.tolist() == [9, 0]
    assert server.asked[len(names) :] == ["/t10k-labels-idx1-ubyte.gz"]


@pytest.mark.skipif(
    not (datasets.SYSTEM_DIR / "fashion-mnist").exists(),
    reason="needs Debian's dataset-fashion-mnist",
)
def test_the_published_fashion_mnist(server, monkeypatch, tmp_path):
    """Debian has the same compressed data; the published headers have names and times, too."""
    for file in datasets.REGISTRY["fmnist"].download.files:
        packed = (datasets.SYSTEM_DIR / "fashion-mnist" / file.name).read_bytes()
        seconds = 1504176606 if file.name.startswith("train") else 1504176627
        header = b"\x1f\x8b\x08\x08" + seconds.to_bytes(4, "little") + packed[8:10]
        name = file.name.removesuffix(".gz").encode() + b"\0"
        server.files[f"/{file.name}"] = header + name + packed[10:]
    monkeypatch.setattr(datasets, "SYSTEM_DIR", tmp_path / "absent")
    dataset = datasets.load("fmnist", progress=False)
    assert dataset.train_images.shape == (60_000, 28, 28, 1)
    assert dataset.train_labels[:10].tolist() == [9, 0, 0, 3, 0, 2, 7, 2, 5, 5]
    assert dataset.test_labels[:10].tolist() == [9, 2, 1, 1, 6, 1, 4, 6, 5, 7]


def test_mnist_and_fashion_mnist_are_told_apart(server, publish, tmp_path):
    """Their files have the same names, and lie beside each other."""
    digits = datasets.load("mnist1800")
    arrays = (digits.train_images, digits.train_labels, digits.test_images, digits.test_labels)
    packed = [gzip.compress(idx_bytes(each.squeeze().astype(np.uint8))) for each in arrays]
    publish("mnist", *packed)
    found = datasets.load("mnist", tmp_path / "data", progress=False)
    np.testing.assert_array_equal(found.train_images, digits.train_images)
    np.testing.assert_array_equal(found.test_labels, digits.test_labels)
    with pytest.raises(ValueError, match=r"data/mnist contains MNIST, .*Pass dataset=.mnist"):
        datasets.load("fmnist", tmp_path / "data/mnist")

    bright = gzip.compress(idx_bytes(255 - digits.train_images.squeeze()))
    publish("fmnist", bright, *packed[1:])
    clothes = datasets.load("fmnist", tmp_path / "data", progress=False)
    np.testing.assert_array_equal(clothes.train_images, 255 - digits.train_images)
    with pytest.raises(
        ValueError, match=r"data/fashion-mnist contains Fashion-MNIST, .*dataset=.fmnist"
    ):
        datasets.load("mnist", tmp_path / "data/fashion-mnist")
    with pytest.raises(
        ValueError, match=r"^MNIST requires .* `data_dir` is not set\. Pass the folder"
    ):
        datasets.load("mnist", download=False)


def test_imagenette_is_unpacked(server, publish, write_tar, tmp_path):
    colours = {name: 20 * k for k, name in enumerate(photographs.IMAGENETTE_CLASSES)}
    members = {}
    for name, colour in colours.items():
        Image.new("RGB", (40, 40), (colour, 0, 0)).save(file := io.BytesIO(), "PNG")
        members |= {f"imagenette2-160/{p}/{name}/1.png": file.getvalue() for p in ("train", "val")}
    publish("imagenette", write_tar(tmp_path / "made.tgz", members).read_bytes())
    for _ in range(2):
        dataset = datasets.load("imagenette", tmp_path / "data", progress=False)
        assert dataset.train_images[:, 9, 9, 0].tolist() == [*colours.values()]
    assert len(server.asked) == 1
    left = sorted(path.name for path in (tmp_path / "data").iterdir())
    assert left == [".imagenette2-160.lock", "imagenette2-160"]


def test_many_at_the_same_time_download_once(server, cifar10, tmp_path):
    """A process that has the lock is killed first; threads wait for each other as processes do."""
    folder = tmp_path / "data"
    folder.mkdir()
    program = (
        "import fcntl, sys, time; file = open(sys.argv[1], 'a'); fcntl.flock(file, fcntl.LOCK_EX); "
        "print(flush=True); time.sleep(60)"
    )
    command = [sys.executable, "-c", program, str(folder / ".cifar10.lock")]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        found = []
        load = lambda: found.append(datasets.load("cifar10", folder, progress=False))
        threads = [threading.Thread(target=load) for _ in range(4)]
        for thread in threads:
            thread.start()
        time.sleep(0.2)
        assert not server.asked
        other.kill()
        for thread in threads:
            thread.join()
    assert len(server.asked) == 1 and len(found) == 4
    for dataset in found:
        check_cifar10(dataset)


def test_switched_off(server, cifar10, monkeypatch, tmp_path):
    with pytest.raises(ValueError, match="`data_dir` is not set"):
        datasets.load("cifar10", download=False)
    with pytest.raises(ValueError, match=r"path .*new does not exist"):
        datasets.load("cifar10", tmp_path / "new", download=False)
    monkeypatch.setenv("CCL_DOWNLOAD", "0")
    with pytest.raises(ValueError, match="`data_dir` is not set"):
        datasets.load("cifar10")
    # It may not be downloaded by anybody.
    monkeypatch.setenv("CCL_DOWNLOAD", "1")
    with pytest.raises(
        ValueError, match=r"`data_dir` is not set\. Download it from https://image-net\.org"
    ):
        datasets.load("imagenet")
    assert not server.asked


@pytest.mark.parametrize(
    "place", ["here/data", "home/tensorflow_datasets", "home/.keras/datasets", "cache/ccl_jax/data"]
)
def test_found_where_datasets_usually_lie(server, cifar10, tmp_path, place):
    (tmp_path / place).mkdir(parents=True)
    (tmp_path / place / "cifar-10-binary.tar.gz").write_bytes(cifar10)
    # A damaged copy elsewhere is passed over.
    (tmp_path / "cache/torch/datasets/vision").mkdir(parents=True)
    (tmp_path / "cache/torch/datasets/vision/cifar-10-binary.tar.gz").write_bytes(cifar10[:99])
    dataset = datasets.load("cifar10", download=False)
    check_cifar10(dataset)
    assert dataset.notes == (f"cifar10 is read from {tmp_path / place}",)


def test_settings_of_a_run(server, cifar10, monkeypatch, capsys):
    monkeypatch.delenv("CCL_MIRROR")
    config = Config(dataset="cifar10", mirror=server.url, agents=1, batch_size=1, quiet=True)
    assert api.divide(config).partition.sizes.sum() == 5
    assert capsys.readouterr().err == ""
    with pytest.raises(ValueError, match=r"mirror 'here' is not an HTTP .* URL such as https://"):
        dataclasses.replace(config, mirror="here")
