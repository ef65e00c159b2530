"""Finds the files of a checkpoint, in a folder or at one commit of a Hugging Face Hub repository."""

import functools
import hashlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from ccl_jax.data import fetch

INSTALL = "pip install huggingface_hub safetensors"

_COMMIT = re.compile(r"[0-9a-f]{40}")

# Repositories and revisions that this process has looked up on the Hub. It asks only once for each.
_looked_up: set[tuple[str, str | None]] = set()


class MissingFile(ValueError):
    """A checkpoint does not have a file."""


class Unavailable(ValueError):
    """A file is not in the download cache, and the Hub cannot be asked for it."""


class Location(NamedTuple):
    """Where a checkpoint is, independent of the working directory and of later uploads.

    Attributes:
      place: An absolute folder, or a repository OWNER/NAME.
      commit: The commit of a repository; None for a folder.
    """

    place: str
    commit: str | None = None

    def __str__(self) -> str:
        return f"{self.place}@{self.commit}" if self.commit else self.place

    def file(self, name: str) -> Path:
        """The path of a file, which is downloaded if necessary.

        Raises:
          ValueError: The file does not exist (`MissingFile`) or cannot be downloaded.
        """
        if self.commit:
            return _download(self.place, name, self.commit)
        path = Path(self.place, name)
        if not path.is_file():
            raise MissingFile(f"{self} has no {name}")
        return path

    def first_file(self, *names: str) -> Path:
        """The path of the first of several alternative files that exists; see `file`."""
        errors = []
        for name in names:
            try:
                return self.file(name)
            except (MissingFile, Unavailable) as error:
                errors.append(error)
        raise errors[0]

    def version(self) -> tuple[object, ...]:
        """A value that changes whenever the files change, and that is cheap to compute."""
        if self.commit:
            return self
        files = sorted(file for file in Path(self.place).iterdir() if file.is_file())
        checkpoint = (file for file in files if file.suffix in (".json", ".safetensors", ".bin"))
        return (*self, *((file.name, _file_version(file)) for file in checkpoint))


def locate(name: str) -> Location:
    """Resolves FOLDER, OWNER/NAME or OWNER/NAME@REVISION, where REVISION is a branch, tag or commit.

    Raises:
      ValueError: There is no such folder or repository.
    """
    path = Path(name).expanduser()
    if path.is_dir():
        return Location(str(path.resolve()))
    if path.is_file():
        raise ValueError(
            f"{name} is a file; pass the folder that contains config.json and the weights"
        )
    if path.is_absolute() or name.startswith("."):
        raise ValueError(f"the checkpoint folder {path.absolute()} does not exist; check the path")
    repository, _, revision = name.partition("@")
    if _COMMIT.fullmatch(revision):
        return Location(repository, revision)
    key = (repository, revision or None)
    config = _download(repository, "config.json", revision or None, ask_hub=key not in _looked_up)
    if fetch.is_allowed():
        _looked_up.add(key)
    return Location(repository, config.parent.name)  # The cache names snapshots by their commit.


def downloaded_commits(repository: str) -> list[Path]:
    """The folders of a repository's commits in the download cache."""
    try:
        from huggingface_hub import constants  # An optional dependency.
    except ImportError:
        return []
    folder = Path(constants.HF_HUB_CACHE, "--".join(["models", *repository.split("/")]))
    return sorted(folder.glob("snapshots/*"))


def sha256(path: Path) -> str:
    """The SHA-256 of a file. It is read again only after it has changed."""
    return _sha256(path, _file_version(path))


@functools.lru_cache(maxsize=256)
def _sha256(path: Path, version: tuple[int, ...]) -> str:
    del version  # Part of the cache key.
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _file_version(path: Path) -> tuple[int, ...]:
    # Copying can preserve the size and the modification time, but not the change time.
    status = os.stat(path)
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _download(repository: str, file: str, revision: str | None, ask_hub: bool = True) -> Path:
    name = f"{repository}@{revision}" if revision else repository
    no_folder = f"the current directory, {Path.cwd()}, has no such folder"
    try:
        from huggingface_hub import constants, errors, hf_hub_download  # An optional dependency.
    except ImportError as error:
        raise ValueError(
            f"{name} is not a folder; to load it from the Hugging Face Hub, {INSTALL}"
        ) from error
    allowed = fetch.is_allowed()
    try:
        offline = not (allowed and ask_hub)
        return Path(hf_hub_download(repository, file, revision=revision, local_files_only=offline))
    except errors.HFValidationError as error:
        raise ValueError(
            f"{name} is neither a folder nor a name on the Hugging Face Hub, OWNER/NAME or "
            f"OWNER/NAME@REVISION; {no_folder}"
        ) from error
    except errors.GatedRepoError as error:
        raise ValueError(
            f"{name} is a gated model: request access on its page on the Hugging Face Hub, then run "
            "`hf auth login`"
        ) from error
    except errors.RepositoryNotFoundError as error:
        raise ValueError(
            f"{name} is not a public model on the Hugging Face Hub, and {no_folder}; check the name, or "
            "run `hf auth login` for a private model"
        ) from error
    except errors.RevisionNotFoundError as error:
        raise ValueError(
            f"{repository} has no revision {revision} on the Hugging Face Hub; pass a branch, a tag or "
            "a commit"
        ) from error
    except errors.LocalEntryNotFoundError as error:
        if allowed and not ask_hub:  # The cache was cleared since the last lookup.
            return _download(repository, file, revision)
        if not allowed:
            why, remedy = f"{fetch.SWITCH}=0", f"unset {fetch.SWITCH}"
        elif constants.HF_HUB_OFFLINE:
            why, remedy = "the Hub cannot be reached in offline mode", "unset HF_HUB_OFFLINE"
        else:
            why, remedy = "the Hugging Face Hub cannot be reached", "check the connection"
        also = "" if revision else f" ({no_folder})"
        raise Unavailable(
            f"{file} of {name} was not downloaded before, and {why}; {remedy}, or pass a "
            f"folder with the checkpoint's files{also}"
        ) from error
    except errors.EntryNotFoundError as error:
        raise MissingFile(f"{name} has no {file}") from error
    except Exception as error:  # Of the package's HTTP client, which depends on its version.
        if getattr(error, "errno", None) is not None:  # Of this machine's disk.
            raise
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"{file} of {name} could not be downloaded ({reason}); run the same command again"
        ) from error
