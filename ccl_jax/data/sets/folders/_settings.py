"""The flags that select how a folder is read, and the errors that ask for them."""

import dataclasses
import shlex

FOLDERS = "folders"
"""Selects the folder names, as the value of --labels, --site_column or --group_column."""

DICOM = "dicom"
"""Selects the DICOM headers, as the value of --site_column or --group_column."""

NONE = "none"
"""Turns the detection off, as the value of --site_column, --group_column or --skip."""

NAMES = "names"
"""Selects the prefixes of file names, such as cat in cat.0.jpg, as the value of --labels."""

SITES = "site/class"
"""Selects class folders inside site folders, as the value of --labels."""


_LEVELS = frozenset(["class", "site", "patient", "split", "part"])


class NothingSaid(ValueError):
    """The folder has no images, or no labels were found."""


class Ambiguous(ValueError):
    """Several readings of a folder are plausible. The message has the flag for each."""


class WrongRole(Ambiguous):
    """The folders that would be classes or sites are named like something else."""

    def __init__(self, message: str, doubt: str = "") -> None:
        super().__init__(message)
        self.doubt = doubt


@dataclasses.dataclass(frozen=True)
class Layout:
    """How a folder is read. The first four attributes and `skip` are those of `DataSettings`.

    A stored run must keep its split, or it would be tested on images that it was trained on.

    Attributes:
      legacy: For runs of formats 1 and 2. DICOM and HEIC files are skipped, spellings are not merged,
        and groups and sites come from the first matching column.
      folders_first: For runs of formats 1 to 3. Tables are only joined by file name, and class folders
        are used if a label file is unusable or doubtful.
      lenient: For runs of formats 1 to 4. Every folder gets its most plausible reading, masks are
        images, and tables are parsed and chosen as they were then.
      unchecked: For runs of formats 1 to 5. Contradictions are settled by precedence, test folders are
        never shared by sites, and many numbered folders are not sites.
      sites_as_classes: For runs of formats 1 to 6. Outer folders that are named like sites are the
        classes if their inner folders are numbered and not shared.
      divides_groups: For runs of formats 1 to 8. Detected groups are ignored if none can be held out.
      offer_flags: Whether messages may offer flags. False if the flags do not apply to this folder.
    """

    labels: str | None = None
    label_column: str | None = None
    group_column: str | None = None
    site_column: str | None = None
    legacy: bool = False
    folders_first: bool = False
    lenient: bool = False
    skip: str | None = None
    unchecked: bool = False
    offer_flags: bool = True
    sites_as_classes: bool = False
    divides_groups: bool = False

    @property
    def strict(self) -> bool:
        """Whether the rules of format 5 or later apply."""
        return not (self.lenient or self.folders_first or self.legacy)

    @property
    def checked(self) -> bool:
        """Whether the current rules apply, rather than those of a stored run."""
        return self.strict and not self.unchecked

    @property
    def pattern(self) -> str | None:
        """The folder levels that --labels names, such as site/class, or None."""
        words = (self.labels or "").strip("/").split("/")
        return "/".join(words) if _LEVELS.issuperset(words) else None

    @property
    def labels_from_paths(self) -> bool:
        """Whether --labels selects the names of folders or files instead of a label file."""
        return self.labels in (FOLDERS, NAMES) or "class" in (self.pattern or "")

    @property
    def selects_files(self) -> bool:
        """Whether --labels names label files."""
        return self.labels is not None and not (self.labels_from_paths or self.pattern)


def flag(name: str, value: object) -> str:
    """Returns a flag as it is typed in a shell."""
    return f"--{name}={shlex.quote(str(value))}"


def is_off(setting: str | None) -> bool:
    """Returns whether --site_column or --group_column turns the detection off."""
    return (setting or "").lower() == NONE
