"""Decides which examples a run trains on, and which it holds out. All kinds of data use these rules.

- A group, such as a patient, stays on one side. So do the copies of an example.
- The same fraction of each stratum is held out. A stratum is a class or a client.
- In a private run, a hash decides instead. Differential privacy compares two datasets that differ in
  one example, so no example may affect whether another one is trained on.

Stored runs and study records depend on the random numbers that these functions draw.
"""

import dataclasses
import hashlib
from collections.abc import Iterable
from typing import NamedTuple

import jax
import numpy as np

from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data import copies
from ccl_jax.data.examples import Examples, positions_by

TEST_PART = 0.2
"""The fraction that is held out for testing, if the data have no test examples."""

TEST_SEED = 0
"""The seed of that choice. It is always the same, so that all runs are tested on the same examples."""

ON_TRAINING = (
    "The test examples are the training examples, so all scores are those on training data."
)
"""The note for data that `are_same`."""

NO_GROUP = "(no group) "
"""Begins the name of a group that is a single example, and is named after its content."""


@dataclasses.dataclass(frozen=True)
class Rules:
    """The settings of a run that select its examples, and the properties of its data.

    Attributes:
      seed: The setting of this name, and so are `validation`, `train_samples` and `test_samples`.
      is_private: Whether a hash decides which examples are held out.
      by_client: Whether each client holds out its own share. The clients' sizes are then public.
      fewest_clients: If the clients become agents, their number; otherwise 0.
      separates: Whether to separate copies, and groups that the data have on both sides. A published
        split stays as it is.
      moves_copies: Whether a random split moves copies to one side, instead of omitting them.
      omits_tests: Whether a private run omits the test examples that have a copy in training.
    """

    seed: int = 0
    validation: float = 0.0
    train_samples: int | None = None
    test_samples: int | None = None
    is_private: bool = False
    by_client: bool = False
    fewest_clients: int = 0
    separates: bool = True
    moves_copies: bool = True
    omits_tests: bool = True


class Selection(NamedTuple):
    """The examples that a run trains on, those that it is evaluated on, and notes for the user."""

    train: Examples
    test: Examples
    notes: tuple[str, ...] = ()


def select(
    train: Examples, test: Examples, rules: Rules, validation: Examples | None = None
) -> Selection:
    """Applies the settings of a run. With `rules.validation`, the test examples are replaced."""
    notes: tuple[str, ...] = ()
    # In a private run, only an independent test set may remove training examples, and only if their
    # number is not public.
    is_independent = test.source is not train.source and not rules.by_client
    if rules.separates and (is_independent or not rules.is_private):
        train, test, notes = omit_training(train, test)
    train = _sample("--train_samples", train, rules.train_samples, rules.seed)
    if rules.validation:
        if validation is None:
            train, validation = _hold_out_validation(train, rules)
        test = validation
        if rules.separates and not rules.is_private:
            train, test, omitted = omit_training(train, test)
            notes += omitted
    if rules.separates and rules.is_private and rules.omits_tests:
        train, test, omitted = omit_tests(train, test)
        notes += omitted
    return Selection(
        train, _sample("--test_samples", test, rules.test_samples, TEST_SEED, 1), notes
    )


def hold_out_test(examples: Examples, rules: Rules) -> tuple[Examples, Examples]:
    """Returns the training and the test examples, by client or by hash; see also `by_class`."""
    problem = f"There are too few {_units(examples)} to hold out {TEST_PART:.0%} of them for a test"
    problem += ", because a private run decides on each independently" * rules.is_private
    fix = "Add more, or provide separate test examples."
    return _hold_out(examples, TEST_PART, TEST_SEED, "test", rules, f"{problem}. {fix}")


def by_class(labels: np.ndarray, groups: np.ndarray | None = None) -> np.ndarray:
    """Returns `[n]` bool, the test examples: a fifth of each class, and at least one if it has two.

    With `groups`, it holds out whole groups, each of which belongs to its most frequent class.

    Raises:
      ValueError: If no class has two examples or groups.
    """
    unit_of = _units_of(len(labels), groups)
    held = []
    for label, units in positions_by(_most_frequent(labels, unit_of)).items():
        count = min(max(1, round(TEST_PART * len(units))), len(units) - 1)
        held.append(generator(Stream.HOLD_OUT, TEST_SEED, int(label)).permutation(units)[:count])
    if not any(map(len, held)):
        raise ValueError(
            f"there are no test images, and none can be held out because each of the {len(labels)} "
            "training images has a different class. Check the labels, or add images."
        )
    return np.isin(unit_of, np.concatenate(held))


def are_same(train: object, test: object) -> bool:
    """Whether a user has passed the very same arrays or source twice, to get scores on training data."""
    return list(map(id, jax.tree.leaves(train))) == list(map(id, jax.tree.leaves(test)))


def describe_by_class(place: object, by_group: bool = False) -> str:
    """Returns the note for a user whose data, at `place`, were divided with `by_class`."""
    share = "the patients or users of each class are" if by_group else "each class is"
    return (
        f"{place} has no test images, so {TEST_PART:.0%} of {share} held out for testing "
        f"(with seed {TEST_SEED}, the same in every run)."
    )


def describe_leak(train: Examples, test: Examples) -> list[str]:
    """Returns a warning if the split of a stored run has left copies on both sides."""
    if not (shared := _overlap(test, [train])[0].sum()):
        return []
    return [
        f"{shared:,} of {test.size:,} test examples are copies of training examples, so the scores "
        "are too high. This run keeps the split with which it began; a new run separates them."
    ]


def describe_copies(train: Examples, test: Examples) -> list[str]:
    """Returns a note on the copies that remain after `select`."""
    if train.copies is None or test.copies is None:
        return []
    keys = np.concatenate([train.copies, test.copies])
    keys = keys[keys != copies.NONE]
    if not (repeats := len(keys) - len(np.unique(keys))):
        return []
    return describe_leak(train, test) or [
        f"{repeats:,} of {train.size + test.size:,} examples are copies of others, and are on the same "
        f"side of the split, which holds out {test.size:,}. If they are different people, add an "
        "identifier column or train_groups."
    ]


def folds(strata: np.ndarray, groups: np.ndarray, count: int, draw: int = 0) -> np.ndarray:
    """Assigns whole groups to folds, so that each fold has a similar share of every stratum.

    Args:
      strata: `[n]` integers. A group belongs to its most frequent stratum.
      groups: `[n]` the group of each example.
      count: The number of folds.
      draw: Selects one of many independent assignments.

    Returns:
      `[n]` the fold of each example, from 0 to `count - 1`; the same in every run.
    """
    unit_of = _units_of(len(strata), groups)
    stratum_of = _most_frequent(strata, unit_of)
    shuffled = generator(Stream.HOLD_OUT, TEST_SEED + draw).permutation(len(stratum_of))
    order = shuffled[np.argsort(stratum_of[shuffled], kind="stable")]
    return np.argsort(order)[unit_of] % count


def unite(is_held: np.ndarray, keys: np.ndarray | None, groups: np.ndarray | None) -> np.ndarray:
    """Moves the copies of an example, with their groups, to the side of the first of them.

    Args:
      is_held: `[n]` bool, a random split that keeps the groups whole.
      keys: `[n]`, the result of `copies.find`.
      groups: `[n]`, the group of each example.
    """
    if keys is None or not _share(keys[is_held], keys[~is_held]).any():
        return is_held
    return is_held[_first_equal(clusters(keys, groups))]


def clusters(keys: np.ndarray, groups: np.ndarray | None) -> np.ndarray:
    """Numbers the groups in sorted order, after merging those that contain copies of one example."""
    from scipy import sparse  # Importing it takes a noticeable time, and most data have no copies.

    size, unit_of = len(keys), _units_of(len(keys), groups)
    links = sparse.coo_array((np.ones(size), (unit_of, unit_of[_first_copy(keys)])), (size, size))
    return sparse.csgraph.connected_components(links, directed=False)[1][unit_of]


def omit_training(train: Examples, *tests: Examples) -> Selection:
    """Omits the training examples that are copies of test examples, or share a group with one.

    The test examples stay as they are, so that scores remain comparable with those of other programs.

    Raises:
      ValueError: If no training example would remain, or none of some class.
    """
    is_copy, is_related = _overlap(train, tests)
    if train.labels is not None and train.contents is not None and is_copy.any():
        is_copy &= copies.without_placeholders(train.contents, train.labels) != copies.NONE
    if not (is_omitted := is_copy | is_related).any():
        return Selection(train, tests[0])
    noun, reasons, fixes = train.noun, [], []
    if is_copy.any():
        reasons.append(f"are copies of test {noun}s")
        fixes.append(f"Keep each {noun} in only one split.")
    if is_related.any():
        reasons.append(f"belong to a patient or group that has test {noun}s")
        fixes.append("Keep each group in only one split, or pass --group_column=none.")
    found, reason = f"{is_omitted.sum():,} of {train.size:,} training {noun}s", " or ".join(reasons)
    if train.class_names and train.labels is not None:
        for lost in np.setdiff1d(train.labels, train.labels[~is_omitted]):
            of_class = f"including all of the class {train.class_names[lost]!r}"
            raise ValueError(f"{found} {reason}, {of_class}. {' '.join(fixes)}")
    if is_omitted.all():
        raise ValueError(f"{found} {reason}. {' '.join(fixes)}")
    note = f"{found} are omitted, because they {reason}."
    return Selection(train.select(~is_omitted), tests[0], (note,))


def omit_tests(train: Examples, test: Examples, *other_training: Examples) -> Selection:
    """Like `omit_training`, but omits the test examples, as a private run must."""
    is_omitted, noun = np.logical_or(*_overlap(test, (train, *other_training))), test.noun
    if not is_omitted.any():
        return Selection(train, test)
    reason = f"are copies of training {noun}s, or belong to a patient or group that is trained on"
    if is_omitted.all():
        raise ValueError(
            f"All test {noun}s {reason}. Remove the copies, and keep each group in only one split."
        )
    note = f"{is_omitted.sum():,} of {test.size:,} test {noun}s are omitted, because they {reason}."
    return Selection(train, test.select(~is_omitted), (note,))


def _overlap(examples: Examples, others: Iterable[Examples]) -> tuple[np.ndarray, np.ndarray]:
    """Returns whether each example has a copy among the others, and whether it shares their group."""
    is_copy, is_related = np.zeros((2, examples.size), bool)
    for other in others:
        have_groups = examples.groups is not None and other.groups is not None
        keys, other_keys = (x.copies if have_groups else x.contents for x in (examples, other))
        if keys is not None and other_keys is not None:
            is_copy |= _share(keys, other_keys)
        if examples.groups is not None and other.groups is not None:
            is_related |= np.isin(examples.groups, other.groups)
    return is_copy, is_related


def _hold_out_validation(examples: Examples, rules: Rules) -> tuple[Examples, Examples]:
    if rules.fewest_clients and _are_groups_clients(examples):
        remaining = (1 - rules.validation) * len(examples.by_client())
        if remaining < rules.fewest_clients:  # The clients are the agents, so none can be held out.
            examples = dataclasses.replace(examples, groups=None, names=None)
    size = _units_of(examples.size, examples.groups).max() + 1
    keeps_one = ", of which every client keeps at least one" * (examples.clients is not None)
    problem = (
        f"--validation={rules.validation:g} holds out none or all of the {size:,} training "
        f"{_units(examples)}{keeps_one}. Choose another fraction, or add more."
    )
    salt = f"validation {rules.seed}"
    return _hold_out(examples, rules.validation, rules.seed, salt, rules, problem)


def _hold_out(
    examples: Examples, fraction: float, seed: int, salt: str, rules: Rules, problem: str
) -> tuple[Examples, Examples]:
    """Returns the remaining and the held-out examples. Raises `problem` if a side would be empty."""
    if rules.is_private:
        if not rules.by_client:  # The order must not depend on which other examples there are.
            examples = examples.select(
                np.argsort(_uniform(examples.records(), "order"), kind="stable")
            )
        is_held = _by_hash(examples, fraction, salt, rules)
    elif rules.by_client:
        is_held = _by_client(examples, fraction, seed)
    else:
        is_held = _at_random(examples, fraction, seed, keeps_clients=bool(rules.fewest_clients))
    if rules.separates and rules.moves_copies and not rules.is_private:
        is_held = unite(is_held, examples.copies, examples.groups)
    if is_held.all() or not is_held.any():
        raise ValueError(problem)
    return examples.select(~is_held), examples.select(is_held)


def _by_client(examples: Examples, fraction: float, seed: int) -> np.ndarray:
    """Each client keeps at least one unit. A group that several share belongs to the first of them."""
    unit_of = np.arange(examples.size) if examples.groups is None else examples.groups
    is_free, held = np.ones(unit_of.max() + 1, bool), []
    for client, positions in examples.by_client().items():
        units = np.unique(unit_of[positions])
        units = units[is_free[units]]
        is_free[units] = False
        rng = generator(Stream.HOLD_OUT, seed, examples.first_client + client)
        # Rounding at random lets small clients contribute their share, too.
        count = min(int(fraction * len(units) + rng.random()), len(units) - 1)
        held.append(rng.permutation(units)[:count])
    return np.isin(unit_of, np.concatenate(held))


def _at_random(examples: Examples, fraction: float, seed: int, keeps_clients: bool) -> np.ndarray:
    """With `keeps_clients`, every client keeps a unit, unless the clients themselves are the groups."""
    unit_of = _units_of(examples.size, examples.groups)
    size = int(unit_of.max()) + 1
    held = generator(Stream.HOLD_OUT, seed).permutation(size)[: round(fraction * size)]
    is_held = np.isin(unit_of, held)
    if keeps_clients and examples.clients is not None and not _are_groups_clients(examples):
        clients, first = np.unique(examples.clients, return_index=True)
        is_lost = ~np.isin(clients, examples.clients[~is_held])
        is_held &= ~np.isin(unit_of, unit_of[first[is_lost]])
    return is_held


def _by_hash(examples: Examples, fraction: float, salt: str, rules: Rules) -> np.ndarray:
    """The hash of a group's name decides on its side, or else that of the example's content.

    The content includes the label, which the public sizes of clients must not reveal. Each client
    therefore holds out a fixed number of its single examples: those with the smallest hashes.
    """
    names = [None] * examples.size if examples.names is None else examples.names.tolist()
    records = examples.records() if None in names else [b""] * examples.size
    identities = (
        record if name is None else name.removeprefix(NO_GROUP).encode(errors="surrogatepass")
        for name, record in zip(names, records, strict=True)
    )
    hashes = _uniform(identities, salt)
    is_held = hashes < fraction
    is_single = np.array([name is None or name.startswith(NO_GROUP) for name in names])
    for client, positions in examples.by_client().items() if rules.by_client else ():
        singles = positions[is_single[positions]]
        if rules.separates and examples.copies is not None:  # The names of equal rows are numbered.
            hashes[singles] = hashes[singles[_first_copy(examples.copies[singles])]]
        rounding = generator(Stream.HOLD_OUT, 0, examples.first_client + client).random()
        count = int(fraction * len(singles) + rounding)
        is_held[singles[np.argsort(hashes[singles], kind="stable")]] = (
            np.arange(len(singles)) < count
        )
    return is_held


def _uniform(identities: Iterable[bytes], salt: str) -> np.ndarray:
    """Maps each identity to a pseudorandom number in [0, 1]."""
    digests = (hashlib.sha256(salt.encode() + identity).digest() for identity in identities)
    return np.array([int.from_bytes(digest[:8]) / 2**64 for digest in digests])


def _sample(flag: str, examples: Examples, size: int | None, *seed: int) -> Examples:
    """Returns so many random examples in their order, or all of them for None."""
    if size is None:
        return examples
    if size > examples.size:
        raise ValueError(
            f"{flag} is {size:,}, but there are only {examples.size:,} {examples.noun}s. Lower it."
        )
    return examples.select(np.sort(generator(Stream.TAKE, *seed).permutation(examples.size)[:size]))


def _are_groups_clients(examples: Examples) -> bool:
    groups, clients = examples.groups, examples.clients
    return (
        groups is not None and clients is not None and np.array_equal(groups, clients.astype(str))
    )


def _units(examples: Examples) -> str:
    return f"{examples.noun}s" if examples.groups is None else "groups"


def _units_of(size: int, groups: np.ndarray | None) -> np.ndarray:
    """Numbers the groups from 0. Without groups, each example is a unit of its own."""
    return np.arange(size) if groups is None else np.unique(groups, return_inverse=True)[1]


def _most_frequent(values: np.ndarray, unit_of: np.ndarray) -> np.ndarray:
    """Returns the most frequent value of each unit."""
    pairs, counts = np.unique(np.stack([unit_of, values]), axis=1, return_counts=True)
    by_frequency = pairs[:, np.argsort(-counts, kind="stable")]
    return by_frequency[1, np.unique(by_frequency[0], return_index=True)[1]]


def _first_equal(values: np.ndarray) -> np.ndarray:
    """Returns for each value the first position at which it occurs."""
    _, first, inverse = np.unique(values, return_index=True, return_inverse=True)
    return first[inverse]


def _first_copy(keys: np.ndarray) -> np.ndarray:
    return np.where(keys == copies.NONE, np.arange(len(keys)), _first_equal(keys))


def _share(keys: np.ndarray, others: np.ndarray) -> np.ndarray:
    return np.isin(keys, others) & (keys != copies.NONE)
