"""What is known of a published image set, and how its files are found, read and checked.

People have a set as its original files, as TFDS has prepared it, as arrays, in tables, or as image
files with a list of labels, in a folder or an archive. The readers of these forms know nothing of any
set. All give the same images in the same order, but for TFDS, which shuffles them.
"""

import dataclasses
import itertools
import pathlib
import re
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ccl_jax.data import images
from ccl_jax.data.dataset import Dataset
from ccl_jax.data.fetch import Download, File, sha256
from ccl_jax.data.registry import FilesMissing, Request, TfdsName, register
from ccl_jax.data.sets import folders, own, tfds
from ccl_jax.data.sets.file_names import nearest
from ccl_jax.data.sets.formats import archives, npz, tables
from ccl_jax.data.sets.formats.contents import Arrays
from ccl_jax.data.sets.formats.label_advice import MissingLabelsError, with_advice
from ccl_jax.data.splits import describe_by_class


class Edition(NamedTuple):
    """Another edition of a set: the labels that it begins with, and what to tell users of it.

    `parts` are the numbers of the original files in its order, if that can be undone.
    """

    begins: tuple[int, ...]
    parts: tuple[int, ...] = ()
    note: str = ""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Published:
    """A published set.

    Attributes:
      name: What `datasets.load` calls it.
      title: What texts call it.
      shape: (H, W, C) of its images.
      class_names: What each class shows.
      sizes: Numbers of training and of test images.
      mean: Of each channel, for pixels of 0 to 1.
      std: The same.
      source: Where it is published.
      train: Original files of training images, in order, without .gz or .bin.
      test: Those of test images.
      read: Their reader, `read(paths, shape, number of classes) -> (images, labels)`.
      files: The published files: one by one, or archives of all, of which the first is downloaded.
      folders: What a folder of the files, or an archive of it, may be called; a download as the first.
      among: Which sub-folders of data_dir may hold it, a regular expression for lower case, where other
        sets have the same file names.
      recognise: The title of the set, among these, that has such training images.
      editions: Others than the original one.
      tfds: Its name at TFDS.
    """

    name: str
    title: str
    shape: tuple[int, int, int]
    class_names: tuple[str, ...]
    sizes: tuple[int, int]
    mean: tuple[float, ...]
    std: tuple[float, ...]
    source: str
    train: tuple[str, ...]
    test: tuple[str, ...]
    read: Callable[..., tuple[np.ndarray, np.ndarray]]
    files: tuple[File, ...]
    folders: tuple[str, ...]
    among: str = ""
    recognise: Callable[[np.ndarray], str] | None = None
    editions: tuple[Edition, ...] = ()
    tfds: TfdsName | None = None

    def load(self, request: Request) -> Dataset:
        """Loads the set from `request.data_dir`: a folder, an archive, or one of the files.

        Raises:
          FilesMissing: There is nothing of it.
          ValueError: A file is missing, damaged or of another set.
        """
        place = request.data_dir
        if place is None:
            raise FilesMissing(self._lacking("--data_dir is not set", otherwise=""))
        found = self._read(request, place)
        notes = [*self._on_test_images(place, found), *found.notes]
        for edition in self.editions:
            if tuple(found.train_labels[: len(edition.begins)]) == edition.begins:
                if edition.parts and len(found.train_labels) == self.sizes[0]:
                    # By the numbers of their files, so that a seed gives the same split.
                    files = np.arange(self.sizes[0]).reshape(len(edition.parts), -1)
                    order = files[np.argsort(edition.parts)].ravel()
                    pixels, labels = found.train_images[order], found.train_labels[order]
                    found = found._replace(train_images=pixels, train_labels=labels)
                notes += [f"{place}: {edition.note}"] if edition.note else []
        # Decoded images have three equal channels.
        grey = slice(1 if self.shape[2] == 1 else None)
        train, test = found.train_images[..., grey], found.test_images[..., grey]
        if train.shape[1:] != self.shape:
            there, expected = (" x ".join(map(str, s)) for s in (train.shape[1:], self.shape))
            raise ValueError(
                f"{place} has images of shape {there}, but {self.name} has {expected}. Check "
                "--dataset and --data_dir."
            )
        if len(found.class_names) != len(self.class_names):
            raise ValueError(
                f"{place} has {len(found.class_names)} classes, but {self.name} has "
                f"{len(self.class_names)}. For your own images, pass --dataset=folder."
            )
        if self.recognise and (title := self.recognise(train)) != self.title:
            names = [each.name for each in SETS if each.title == title]
            reads = (
                f"Pass --dataset={names[0]}"
                if names
                else "Save it as an .npz file and pass --dataset=npz"
            )
            raise ValueError(
                f"{place} contains {title}, which uses the same file names as {self.title}. "
                f"{reads}."
            )
        return Dataset(
            self.name,
            *(train, found.train_labels, test, found.test_labels, len(self.class_names)),
            *(self.mean, self.std, 255.0, found.class_names, tuple(notes)),
        )

    def _on_test_images(self, place: pathlib.Path, found: Arrays) -> list[str]:
        """Reports if other images take the place of the published test set."""
        if not found.divided:
            return [describe_by_class(place)]
        if not found.tests_on_validation:
            return []
        note = (
            f"{place} has no labelled test images, so the validation images are used for testing. "
            f"They may differ from the test set of {self.title}."
        )
        return [note]

    def find(self, place: pathlib.Path, packed: bool = False) -> list[pathlib.Path]:
        """Folders of the original files, or archives of them, which are preferred if `packed`.

        What lies in `place` hides what its sub-folders have.
        """

        def look(folder: pathlib.Path) -> pathlib.Path | None:
            inside = [folder / name for name in self.folders]
            whole = [
                path for path in (folder, *inside) if len(self._list(path)) == len(self._names)
            ]
            named = [path.with_name(path.name + end) for path in inside for end in archives.ENDINGS]
            files = [path for path in named if path.is_file()]
            return next(iter(files + whole if packed else whole + files), None)

        found = nearest(place, look, self.among).values()
        return [*{path.resolve(): path for path in found if path}.values()]  # Links count once.

    @property
    def _names(self) -> tuple[str, ...]:
        return self.train + self.test

    def _list(self, folder: pathlib.Path) -> dict[str, pathlib.Path]:
        """The original files in a folder, by name; of one that is there twice, that with .gz."""
        found = {}
        for path in sorted(folder.iterdir()) if folder.is_dir() else ():
            if (name := _published_name(path)) in self._names:
                # Some programs unpack a file into a folder of its name.
                for file in path.iterdir() if path.is_dir() else [path]:
                    if file.is_file() and _published_name(file) == name:
                        found[name] = file
        return found

    def _read(self, request: Request, place: pathlib.Path) -> Arrays:
        """Tries the readers in order."""
        if place.is_file() and _published_name(place) in self._names:
            place = place.parent
        verify = request.verify_checksums
        original = self.find(place, packed=verify) if place.is_dir() else []
        if len(original) > 1:
            raise ValueError(
                f"{place} contains {len(original)} copies of {self.title}, including {original[0]} "
                f"and {original[1]}. Pass one copy as --data_dir."
            )
        place = next(iter(original), place)
        if place.is_file() and (original or not _holds_arrays(place)):
            if verify:
                self._check(place)
            inside = dataclasses.replace(request, verify_checksums=False)
            with archives.unpacked(place, f"Download {self._needed} again") as folder:
                return self._read(inside, folder)
        if original:
            files = self._list(place)
            for path in files.values() if verify else ():
                self._check(path)
            parts = ([files[name] for name in names] for names in (self.train, self.test))
            train, test = (self.read(paths, self.shape, len(self.class_names)) for paths in parts)
            return Arrays(*train, *test, self.class_names)
        if found := tfds.prepared(dataclasses.replace(request, data_dir=place)):
            return Arrays(*images.in_memory(found[0]), *images.in_memory(found[1]), found[2])
        if request.searched:  # Whatever else lies there can be another set of the same shape.
            raise FilesMissing(self._lacking(f"{place} does not contain the dataset"))
        other = self._read_other(place, request)
        if verify:
            raise ValueError(
                f"{place}: no checksums are published for this file format. Omit "
                "--verify_checksums."
            )
        return other

    def _read_other(self, place: pathlib.Path, request: Request) -> Arrays:
        """Reads arrays, a table, or image files with a list of labels."""
        files = [place] if place.suffix == ".npz" else list(place.glob("*.npz"))
        try:
            if len(files) == 1:
                return npz.read(files[0], self.class_names)
            if found := self._read_tables(place, request):
                return found
            if place.is_file():
                raise ValueError(
                    f"{place} contains no labelled images. Pass the folder or archive of "
                    f"{self.title} as --data_dir."
                )
            listed = folders.find_published(place, names=self.class_names)
        except ValueError as error:
            if place.is_file():
                raise
            # A folder can have files of other sets, too.
            cause = None if isinstance(error, folders.NothingSaid) else error
            raise self._nothing(place, cause) from cause
        return Arrays(
            *images.in_memory(listed.train),
            *images.in_memory(listed.test),
            listed.class_names,
            divided=not listed.test.drawn,
            tests_on_validation=bool(listed.manifest and listed.manifest.tests_on_validation),
            notes=listed.notes,
        )

    def _read_tables(self, place: pathlib.Path, request: Request) -> Arrays | None:
        try:
            return tables.read(place, names=self.class_names)
        except MissingLabelsError as error:
            # --dataset=table neither verifies checksums nor unpacks archives.
            if request.verify_checksums or place != request.data_dir:
                raise
            raise with_advice(error, own.read_table, request, "--dataset=table") from None

    def _check(self, path: pathlib.Path) -> None:
        if (found := sha256(path)) not in [file.sha256 for file in self.files]:
            names = " or ".join(file.name for file in self.files)
            raise ValueError(
                f"{path} has SHA-256 {found}, which does not match the published checksum of "
                f"{names}. The file is unpacked, corrupt or another version. Download it again, or "
                "omit --verify_checksums."
            )

    def _nothing(self, place: pathlib.Path, cause: Exception | None) -> ValueError:
        """The error for a folder that has nothing to read, with what may be meant."""
        for folder, there in nearest(place, self._list, self.among).items():
            lacks = [name for name in self._names if name not in there]
            return ValueError(self._lacking(f"{folder} is missing {', '.join(lacks)}"))
        reason = f"{place} contains {'neither' if self._archived else 'none of these files'}"
        if other := next((each for each in SETS if each is not self and each.find(place)), None):
            reason += f". It contains {other.title}, which you can load with --dataset={other.name}"
            return FilesMissing(self._lacking(reason))
        if hint := _instead(place, self.title):
            # It may be the set in a form that is not read, and a user's own: none is put beside it.
            return (ValueError if self._archived else FilesMissing)(self._lacking(reason + hint))
        return FilesMissing(str(cause or self._lacking(reason)))

    @property
    def _archived(self) -> bool:
        return self.files[0].name.endswith(archives.ENDINGS)

    @property
    def _needed(self) -> str:
        return (" or " if self._archived else ", ").join(file.name for file in self.files)

    @property
    def download(self) -> Download:
        """The files that are downloaded."""
        return Download(self.folders[0], self.files[:1] if self._archived else self.files)

    def _lacking(
        self, reason: str, otherwise: str = ", or omit --data_dir to download them"
    ) -> str:
        return (
            f"{self.title} requires {self._needed} from {self.source}, but {reason}. Pass the "
            f"folder with the files as --data_dir{otherwise}."
        )


SETS: list[Published] = []
"""All that are declared."""


def declare(published: Published) -> Published:
    """Makes a set known to `datasets.load`; returns it."""
    SETS.append(published)
    register(
        published.name,
        published=published.sizes,
        checksums=True,
        tfds=published.tfds,
        download=published.download,
    )(published.load)
    return published


def _holds_arrays(file: pathlib.Path) -> bool:
    """Whether a file is read directly, and not unpacked as an archive."""
    return file.suffix == ".npz" or tables.is_table(file)


def _published_name(path: pathlib.Path) -> str:
    """What a file is called as published: some programs unpack NAME-idx3-ubyte.gz as NAME.idx3-ubyte."""
    return re.sub(r"\.(gz|bin)$", "", path.name.lower()).replace(".idx", "-idx")


def _instead(place: pathlib.Path, title: str) -> str:
    """What lies in a folder in place of a set, and how it is read."""
    if (place / "train").is_dir():
        return ". It has a train folder; for your own images, pass --dataset=folder"
    paths = itertools.islice(itertools.chain(place.glob("*"), place.glob("*/*")), 10_000)
    for name in (path.relative_to(place) for path in paths):
        if name.suffix == ".arrow" and name.parts[0][0] != ".":
            return f". It contains {name}, whose format is not supported"
        if name.name.lower().endswith(archives.ENDINGS) and name.parts[0][0] != ".":
            return f". If the archive {place / name} contains {title}, pass its path as --data_dir"
    return ""
