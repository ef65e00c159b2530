"""Downloads the published files of a dataset, and verifies their checksums.

The files are collected in a hidden folder, which is renamed when all of them are complete. If several
processes need a dataset, one downloads it and the others wait.
"""

import contextlib
import hashlib
import os
import shutil
import sys
import tarfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

import filelock

from ccl_jax._core import user_folders

if TYPE_CHECKING:
    import requests

MIRROR = "CCL_MIRROR"
"""Environment variable with the server that replaces the published ones; see `fetch`."""

SWITCH = "CCL_DOWNLOAD"
"""Environment variable that switches off all downloads if it is 0."""

TIMEOUT_SECONDS = 30.0  # How long a server may send nothing.
RETRIES = 4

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
    if (found := user_folders.cache()) is None:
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
    with _lock(data_dir / f".{download.folder}.lock", progress):
        missing = [file for file in download.files if not (target / file.name).exists()]
        # A user deletes a corrupt file in order to download it again.
        is_repair = 0 < len(missing) < len(download.files) and not download.unpack
        if not is_repair and target.exists() and any(target.iterdir()):
            return
        if progress:
            host = urlsplit(mirror or missing[0].url).netloc
            size = f"{sum(file.size for file in missing) / 1e6:,.1f} MB"
            print(
                f"downloading {download.folder} ({size}) from {host} to {target}", file=sys.stderr
            )
        for file in missing:
            _fetch_file(file, target if is_repair else partial, mirror, progress)
            if download.unpack:
                with tarfile.open(partial / file.name) as archive:
                    # Python has this filter from 3.11.4 on.
                    archive.extraction_filter = getattr(tarfile, "data_filter", None)
                    archive.extractall(partial)
        if not is_repair:
            (partial / download.folder if download.unpack else partial).rename(target)
        shutil.rmtree(partial, ignore_errors=True)


def _lock(path: Path, progress: bool) -> filelock.AcquireReturnProxy:
    """Waits until no other process holds a lock."""
    lock = filelock.FileLock(path, fallback_to_soft=False)
    try:
        return lock.acquire(blocking=False)
    except filelock.Timeout:
        if progress:
            print(f"waiting for another process to download to {path.parent}", file=sys.stderr)
        return lock.acquire()
    except OSError as error:
        if error.filename is not None:  # An error of the lock itself names no file.
            raise
        raise ValueError(
            f"{path} is on a file system without file locks ({error.strerror}), so concurrent "
            "downloads could corrupt the files. Pass a folder on another file system as --data_dir."
        ) from error


class _Refused(Exception):
    """The server does not provide an address, so pooch should not try it again."""


def _check_status(reply: "requests.Response", **_: Any) -> None:
    if not reply.ok:
        reply.close()  # pooch would leave the connection open.
    if 400 <= reply.status_code < 500 and reply.status_code not in (408, 425, 429):
        raise _Refused(f"the server returned {reply.status_code} {reply.reason}")


def _fetch_file(file: File, folder: Path, mirror: str | None, progress: bool) -> None:
    """Downloads a file into a folder, unless it is already there with the right checksum."""
    import pooch  # It would slow down the start of every command.
    import requests

    pooch.get_logger().setLevel("WARNING")
    downloader = pooch.HTTPDownloader(
        progressbar=progress and sys.stderr.isatty(),
        chunk_size=2**16,
        timeout=TIMEOUT_SECONDS,
        hooks={"response": _check_status},
    )
    urls = [file.url]
    if mirror is not None:
        urls = [mirror.rstrip("/") + path for path in (urlsplit(file.url).path, f"/{file.name}")]
    for url in dict.fromkeys(urls):
        source = pooch.Pooch(folder, "", {file.name: file.sha256}, {file.name: url}, RETRIES)
        try:
            source.fetch(file.name, downloader=downloader)
        except _Refused as error:
            problem = f"{url}: {error}. Select"
        except requests.RequestException as error:
            cause: BaseException = error
            while cause.__context__:  # The system's error is clearer than those that wrap it.
                cause = cause.__context__
            problem = f"{url}: the download failed ({cause}). Run the same command again, select"
            break
        except ValueError:
            problem = (
                f"{url} does not have the published SHA-256 checksum {file.sha256}. The server sent "
                "another version, or a web page such as a network's login page. Select"
            )
            break
        except OSError as error:  # The error of a full disk has no path.
            raise OSError(error.errno, error.strerror, error.filename or str(folder)) from error
        else:
            # pooch's files are private, but colleagues may share a folder of datasets.
            (folder / file.name).chmod(folder.stat().st_mode & 0o666)
            return
    raise ValueError(f"{problem} {_ELSEWHERE}")


def sha256(path: Path) -> str:
    """The checksum of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
