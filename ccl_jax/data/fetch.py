"""Downloads the published files of a dataset: whole and checked, or not there.

The files are collected in a hidden folder, which takes its name when all of them have their published
checksums. After a break the next run continues there. Of several processes one downloads, under a lock
that the system releases if the process dies, and the others wait.
"""

import contextlib
import fcntl
import hashlib
import http.client
import itertools
import os
import shutil
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from tqdm import tqdm

if TYPE_CHECKING:  # It takes a moment to import, which only a download is worth.
    import requests

MIRROR = "CCL_MIRROR"
"""Environment variable with the server that replaces the published ones; see `fetch`."""

SWITCH = "CCL_DOWNLOAD"
"""Environment variable that switches off all downloads if it is 0."""

TIMEOUT_SECONDS = 30.0  # How long a server may send nothing.
TRIES = 5  # How often in a row a server may fail without sending any more of a file.
FIRST_WAIT_SECONDS = 1.0  # Before the second try; each further wait is twice as long.
LONGEST_WAIT_SECONDS = 120.0  # If a server asks to wait longer (Retry-After), the download ends.
_BLOCK_BYTES = 2**16  # Of what a server sent before it stalled, less than this is lost.

_ELSEWHERE = (
    "another server with --mirror=URL, or download the files manually and pass their folder as "
    "--data_dir."
)


class File(NamedTuple):
    """A published file: where it is, its size in bytes, and its checksum."""

    url: str
    size: int
    sha256: str

    @property
    def name(self) -> str:
        """Its name without folders."""
        return self.url.rpartition("/")[2]


class Download(NamedTuple):
    """Published files and the folder in which they are put, or which they hold as .tar archives."""

    folder: str
    files: tuple[File, ...]
    unpack: bool = False


def is_allowed() -> bool:
    """Whether the environment lets files be downloaded."""
    return os.environ.get(SWITCH) != "0"


def cache() -> Path:
    """The folder below the user's cache where datasets are kept."""
    return _user_cache() / "ccl_jax" / "data"


def usual_places() -> list[Path]:
    """Existing folders where this package and others keep datasets."""
    home = Path(os.path.expanduser("~"))
    with contextlib.suppress(ValueError):
        torch = Path(os.environ.get("TORCH_HOME") or _user_cache() / "torch")
        places = [
            cache(),
            Path("data").absolute(),  # Where torchvision's examples put them.
            torch / "datasets" / "vision",
            Path(os.environ.get("TFDS_DATA_DIR") or home / "tensorflow_datasets"),
            Path(os.environ.get("KERAS_HOME") or home / ".keras") / "datasets",
        ]
        return [place for place in places if os.path.isdir(place)]
    return []


def _user_cache() -> Path:
    given = os.environ.get("XDG_CACHE_HOME", "")
    # One that is not absolute is to be ignored, by the specification of that variable.
    found = Path(given if os.path.isabs(given) else os.path.expanduser("~/.cache"))
    if not found.is_absolute():
        raise ValueError("There is no home directory to download to. Pass a folder as --data_dir.")
    return found


def check_mirror(mirror: str) -> None:
    """Raises ValueError unless `mirror` is the address of a web server."""
    if urlsplit(mirror).scheme not in ("http", "https") or not urlsplit(mirror).netloc:
        raise ValueError(
            f"The mirror {mirror!r} is not an HTTP or HTTPS address. Set --mirror or {MIRROR} to a "
            "URL such as https://HOST/FOLDER."
        )


def fetch(
    download: Download, data_dir: Path, mirror: str | None = None, *, progress: bool = True
) -> None:
    """Downloads a dataset into `data_dir`, unless another process has done so by now.

    A mirror is a server in place of the published ones, which has the files under the same paths or all
    in one folder; default: the environment variable `MIRROR`, if it is set. Progress is shown on stderr.

    Raises:
      ValueError: The files cannot be had; the message says why, and what to do.
      OSError: They cannot be written.
    """
    mirror = mirror or os.environ.get(MIRROR) or None
    if mirror is not None:
        check_mirror(mirror)
    target, partial = data_dir / download.folder, data_dir / f".{download.folder}.partial"
    data_dir.mkdir(parents=True, exist_ok=True)
    with _lock(data_dir / f".{download.folder}.lock", f"{download.folder} in {data_dir}", progress):
        missing = tuple(file for file in download.files if not (target / file.name).exists())
        # A user deletes a corrupt file in order to download it again.
        incomplete = 0 < len(missing) < len(download.files) and not download.unpack
        if incomplete:
            download = download._replace(files=missing)
        elif target.exists() and any(target.iterdir()):
            return
        partial.mkdir(exist_ok=True)
        if progress:
            host = urlsplit(mirror or download.files[0].url).netloc
            print(f"downloading {download.folder} from {host} to {target}", file=sys.stderr)
        try:
            with _bar(download, progress) as bar:
                for file in download.files:
                    _fetch_file(file, partial / file.name, mirror, bar)
            for file in download.files if download.unpack else ():
                with tarfile.open(partial / file.name) as archive:
                    # Python has it from 3.11.4 on. What is unpacked has the published checksum.
                    kept = getattr(tarfile, "data_filter", lambda member, _: member)
                    archive.extraction_filter = kept
                    archive.extractall(partial)
        except OSError as error:
            if error.errno is None or error.filename is not None:
                raise
            # That of a write, unlike one of opening a file, has no path.
            raise OSError(error.errno, os.strerror(error.errno), str(partial)) from error
        if incomplete:
            for file in missing:
                (partial / file.name).rename(target / file.name)
        else:
            (partial / download.folder if download.unpack else partial).rename(target)
        shutil.rmtree(partial, ignore_errors=True)


@contextlib.contextmanager
def _lock(path: Path, what: str, progress: bool) -> Iterator[None]:
    """Waits until no other process has this lock. The file stays: removing it would let two in."""
    with path.open("a") as file:
        try:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if progress:
                    print(f"waiting for another process to download {what}", file=sys.stderr)
                fcntl.flock(file, fcntl.LOCK_EX)
        except OSError as error:
            raise ValueError(
                f"{path} is on a file system without file locks ({error.strerror}), so concurrent "
                "downloads could corrupt the files. Pass a folder on another file system as "
                "--data_dir."
            ) from error
        yield


def _bar(download: Download, progress: bool) -> tqdm:
    return tqdm(
        total=sum(file.size for file in download.files),
        desc=download.folder,
        unit="B",
        unit_scale=True,
        disable=not progress,
        # A file would be filled with its states.
        mininterval=0.1 if sys.stderr.isatty() else 10.0,
    )


class _Failure(Exception):
    """A server failed in a way that may pass; it may ask to wait so long."""

    def __init__(self, reason: str, wait_seconds: float | None = None) -> None:
        super().__init__(reason)
        self.wait_seconds = wait_seconds


class _NotGiven(ValueError):
    """The server does not give what is at an address.

    That may mean that nothing is there: S3 answers 403 and not 404 where its files may not be listed.
    """


def _fetch_file(file: File, path: Path, mirror: str | None, bar: tqdm) -> None:
    """Brings one file to `path`, which may hold a part of it."""
    bar.update(_size(path))
    if mirror is None:
        return _fetch_from(file.url, file, path, bar)
    base = mirror.rstrip("/")
    url, other = base + urlsplit(file.url).path, f"{base}/{file.name}"
    try:
        _fetch_from(url, file, path, bar)
    except _NotGiven:
        if url == other:
            raise
        _fetch_from(other, file, path, bar)


def _fetch_from(url: str, file: File, path: Path, bar: tqdm) -> None:
    """As `_fetch_file`, from one address: asks for what is missing until all of it is there."""
    failures, most = 0, _size(path)
    continued = most > 0
    while True:
        if _size(path) == file.size:
            if (found := sha256(path)) == file.sha256:
                return
            _drop(path, bar)
            # What an earlier run left may be of another file.
            if not continued:
                raise ValueError(
                    f"{url} has SHA-256 {found}, but the published checksum is {file.sha256}. The "
                    "server has another version, or the file was corrupted in transit. Select "
                    f"{_ELSEWHERE}"
                )
            continued = False
        try:
            _receive(url, file, path, bar)
        except _Failure as error:
            failures = 1 if _size(path) > most else failures + 1
            most = max(most, _size(path))
            wait = FIRST_WAIT_SECONDS * 2 ** (failures - 1)
            if error.wait_seconds is not None:
                wait = error.wait_seconds
            if failures >= TRIES or wait > LONGEST_WAIT_SECONDS:
                again = "Run the same command again to resume the download"
                raise ValueError(f"{url}: {error}. {again}, select {_ELSEWHERE}") from error
            if not bar.disable:
                bar.write(f"{url}: {error}; retrying in {wait:.0f} s", file=sys.stderr)
            time.sleep(wait)


def _receive(url: str, file: File, path: Path, bar: tqdm) -> None:
    """Asks once for what is missing, and adds what comes to `path`.

    A server that ignores ranges sends the whole file. It replaces the part that is there, which a web
    page or another file does not.
    """
    import requests
    from urllib3.exceptions import HTTPError

    if _size(path) > file.size:
        _drop(path, bar)
    start = _size(path)
    # Without compression on the way, in which ranges would count other bytes.
    headers = {"Accept-Encoding": "identity"} | ({"Range": f"bytes={start}-"} if start else {})
    try:
        with requests.get(url, headers=headers, stream=True, timeout=TIMEOUT_SECONDS) as reply:
            _check_status(url, reply)
            is_part = reply.status_code == http.HTTPStatus.PARTIAL_CONTENT
            given = reply.headers.get("Content-Range" if is_part else "Content-Length", "")
            if reply.status_code == http.HTTPStatus.OK:
                start = 0
            elif start and not given.startswith(f"bytes {start}-"):
                _drop(path, bar)  # The server has less of the file than is here.
                raise _Failure("the server cannot resume the partial download")
            # As it is sent: some servers declare the compression of an archive as one of the transfer.
            blocks = reply.raw.stream(_BLOCK_BYTES, decode_content=False)
            first = next(blocks, b"")
            if start == 0 and first.lstrip()[:1] == b"<":
                raise ValueError(
                    f"{url}: the server sent a web page instead of the file, possibly a network "
                    f"login page. Open the URL in a browser to check, select {_ELSEWHERE}"
                )
            other_size = ValueError(
                f"{url}: the file on the server does not have the published size of {file.size:,} "
                f"bytes. Select {_ELSEWHERE}"
            )
            whole = given.rpartition("/")[2]  # "*" if it is not known.
            if whole.isdecimal() and int(whole) != file.size:
                raise other_size
            if start == 0:
                _drop(path, bar)
            with path.open("ab") as target:
                for block in itertools.chain([first], blocks):
                    if target.tell() + len(block) > file.size:
                        raise other_size
                    target.write(block)
                    bar.update(len(block))
    except (requests.RequestException, HTTPError) as error:
        cause: BaseException = error
        while cause.__context__:  # What the system said, and not the layers above it.
            cause = cause.__context__
        # An address or a certificate that is not accepted stays so.
        if isinstance(cause, requests.TooManyRedirects | ValueError):
            raise ValueError(
                f"{url}: the download failed ({cause}). Select {_ELSEWHERE}"
            ) from error
        raise _Failure(f"the connection failed ({cause})") from error
    # A server may send less than it was asked for, in a part that is whole (RFC 9110, 15.3.7).
    if _size(path) < file.size and not (is_part and _size(path) > start):
        raise _Failure(f"the connection closed after {_size(path):,} of {file.size:,} bytes")


def _check_status(url: str, reply: "requests.Response") -> None:
    from urllib3 import Retry

    status = reply.status_code
    if reply.ok or status == http.HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
        return
    name = http.client.responses.get(status, reply.reason or "")
    said = f"the server returned {status} {name}".strip()
    if status not in (408, 425, 429) and status < 500:
        raise _NotGiven(f"{url}: {said}. Select {_ELSEWHERE}")
    wait = Retry().get_retry_after(reply.raw)
    raise _Failure(said + (f" and asked to wait {wait:.0f} s" if wait is not None else ""), wait)


def sha256(path: Path) -> str:
    """The checksum of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _drop(path: Path, bar: tqdm) -> None:
    """Removes a part of a file, also from the progress bar."""
    bar.update(-_size(path))
    path.unlink(missing_ok=True)
