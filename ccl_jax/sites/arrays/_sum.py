"""The public function that sums a pytree over the real sites."""

import contextlib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np

from ccl_jax import graphs, trees
from ccl_jax._core import messages
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import comparison, frames
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites.arrays import _checks, _columns
from ccl_jax.sites.driver import consent, disclosure, summing
from ccl_jax.sites.driver.connection import PATIENCE_SECONDS, Connection, from_site_file
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.summing import Summands
from ccl_jax.training.library import arguments

PyTree = Any

# The settings of a site must fit into one frame, so a larger pytree is compared by a checksum.
_MAX_NAMED_LEAVES = 200


class TaskValues(NamedTuple):
    """A form of the argument `values` for the sums with which the run of a task begins.

    Attributes:
      values: The values.
      disclosure: The messages of the sum.
      refusal: The site's refusal of that run, if any, which it announces before its first sum.
      settings: The values of that run that must be equal at all sites.
      is_gathered: Whether `values` is a JSON value, of which each site receives those of all sites.
    """

    values: PyTree
    disclosure: Disclosure
    refusal: Refusal | None
    settings: Mapping[str, Any] = {}
    is_gathered: bool = False


@messages.python_names(messages.LIBRARY_SPELLINGS)
def sum_over_sites(
    values: PyTree,
    *,
    sites: str | os.PathLike,
    name: str,
    topology: Any = None,
    label: str = "statistics",
    workdir: str | os.PathLike | None = None,
    key: str | os.PathLike | None = None,
    listen: str | None = None,
    patience: float = PATIENCE_SECONDS,
    proxy: str | None = None,
    secure_sums: bool | None = None,
    trust_peers: bool = False,
    ledger: str | os.PathLike | None = None,
    dp_total_epsilon: float | None = None,
) -> PyTree:
    """Sums a pytree over all real sites, for example to standardise their inputs before training.

    Every site makes the same call with its own `name` and `values`. The call waits for all sites, and
    returns the same bits at each of them.

    The sum is stored in `workdir`, and repeating the call with the same values returns it. Pass the same
    `workdir` to `train_at_site`. A site that has missed or lost the sum then receives it from a
    neighbour, even while the others train.

    No noise is added, so the sum is refused unless every site passes `trust_peers=True`:

    - Three or more sites mask their values. All sites learn the sum, and the names, shapes, dtypes and
      axis labels of the leaves. Each can subtract its own values, so a sum can reveal single records.
    - Differential privacy of the training does not cover the sum, or its effect on the model. The
      total of the site's ledger becomes "no guarantee".

    Args:
      values: A pytree of real arrays and Python numbers, with the same structure, shapes and dtypes at
        all sites. After a restart, it must have exactly the same values.
      sites: The path of the site file.
      name: This site's name in that file.
      topology: The graph that is passed to `make_train_step`. Only its edges are used. It can be omitted
        if the site file specifies the graph.
      label: The name of this sum, in lowercase letters, digits, hyphens and underscores. Each sum of a
        program needs its own.
      workdir: The run directory. The default is runs/NAME.
      key: The path of this site's private key. The default is NAME.key, next to the site file or in
        the current directory.
      listen: The local "HOST:PORT", if it differs from the site's address.
      patience: The seconds for which a site that has the sum waits for its neighbours to store it, and
        for which a site with invalid values waits to tell the others.
      proxy: The HTTP proxy through which this site dials its neighbours, as for `train_at_site`.
      secure_sums: Whether to mask the values. By default, three or more sites do. Without masks, a
        site sees the exact values of some neighbours. See docs/secure_sums.md.
      trust_peers: Whether this site accepts that the others could recover its values.
      ledger: The file in which this site records the sum, as for `train_at_site`.
      dp_total_epsilon: The limit of `train_at_site`. A site that has one refuses every sum.

    Returns:
      The sums, in the structure of `values`. Floating-point arrays are added and returned as NumPy
      arrays of float64, and integer and boolean arrays as int64. Python numbers stay Python numbers.

    Raises:
      ValueError: If an argument is invalid, if a site refuses the sum, or if the values or the list of
        sites differ from those of the stored sum. If the sites' pytrees differ, or if one has a value
        that is not finite or could overflow the sum, all sites raise an error with that reason.
      ConnectionError: If a neighbour refuses this site or sends an invalid message, or if a site has
        left the run before this call and does not return within `patience`.

    Notes:
      **Results.** The order of the additions is fixed, so all sites receive the same bits. A sum can
      also follow training, for example to pool test scores.

      **Restarts.** Each site stores the sum as sum-LABEL.json in its run directory. It then waits up
      to `patience` seconds for its neighbours to store it.

      - If a site restarts before any site has the sum, the others wait, and the sum continues.
      - A site that has missed or lost the sum waits until a neighbour provides it. That neighbour
        must be in this or a later call of `sum_over_sites` or `train_at_site`.
      - A site raises an error if it restarts with another list of sites, or with values that differ
        even in the last bit. To use the new values, pass a new `workdir` at every site.

      **Errors.** In these cases, all sites raise an error that names the cause:

      - The pytrees differ in structure, shapes, dtypes, or the names or order of their columns.
      - A value is not finite, or could overflow the sum. The site with that value waits up to
        `patience` seconds, and at most a minute, for the others to start.
      - One site calls this function, while another trains without that sum or passes another label.
      - Two run directories hold different sums with the same label.

      A site that differs from others that are already working raises the error alone.

    Example:
      >>> def shared_mean(name, x):
      ...     ring = ccl_jax.graphs.make("ring", 3)
      ...     own = {"count": len(x), "sum": x.sum(axis=0, dtype=np.float64)}
      ...     total = ccl_jax.sum_over_sites(
      ...         own, sites="sites.toml", name=name, topology=ring, trust_peers=True
      ...     )
      ...     return total["sum"] / total["count"]
    """
    if not isinstance(label, str) or not re.fullmatch(r"[a-z0-9_-]{1,100}", label):
        raise ValueError(
            f"label is {label!r}, but it becomes part of a file name. Use 1 to 100 lowercase letters, "
            "digits, hyphens and underscores."
        )
    connection = from_site_file(
        sites, name, key, listen, patience, proxy, trust_peers, None, ledger, dp_total_epsilon
    )
    graph = _graph(topology, connection)
    prepares_run = isinstance(values, TaskValues)
    if not prepares_run:
        obstacles = consent.obstacles_to_masks(connection.entries, [], secure_sums)
        content = disclosure.of_statistics(is_masked=not obstacles, is_private=False)
        remedy = "replace the sum by public constants"
        values = TaskValues(values, Disclosure("sum", [content], obstacles, remedy), None)
    values, sent, refusal, settings, is_gathered = values
    if is_gathered:
        summands = Summands([], frames.checksum(values), {}, {}, {"value": values})
    else:
        try:
            summands = _summands(values, name, len(connection.entries))
        except Refusal as problem:  # The other sites must learn of it.
            summands, refusal = Summands([], "", {}, {}, {}), refusal or problem
    summands = summands._replace(
        settings={**settings, **summands.settings}, prepares_run=prepares_run
    )
    directory = RunDirectory(workdir or Path("runs") / name)
    log = SiteLog(directory.path)
    with directory.lock(), log.recording_errors():
        roster, _, sums = summing.total(
            connection, directory, log, graph, label, summands, sent, refusal
        )
    if is_gathered:
        return [entry.get("facts", {}).get("value") for entry in roster]
    leaves, structure = jax.tree.flatten(values)
    pairs = zip(sums, leaves, strict=True)
    results = [x.item() if type(own) in (bool, int, float) else x for x, own in pairs]
    return jax.tree.unflatten(structure, results)


def _graph(topology: Any, connection: Connection) -> nx.Graph:
    """There is no default graph, because firewalls may allow only the edges that training uses."""
    count = len(connection.entries)
    if topology is None and connection.topology is not None:
        topology = graphs.make(connection.topology, count)
    if topology is None:
        raise ValueError(
            "The site file specifies no graph, so the neighbours of this site are unknown. Pass the "
            f"graph of the training step, for example topology=ccl_jax.graphs.make('ring', {count})."
        )
    return _checks.graph(arguments.as_topology(topology), "topology", connection)


def _summands(values: PyTree, site: str, count: int) -> Summands:
    """Raises Refusal if the values cannot be summed."""
    arrays, forms, columns = [], {}, {}
    for path, leaf in jax.tree.leaves_with_path(values):
        name = f"values{jax.tree_util.keystr(path)}"
        try:
            array = _checked_array(leaf, count)
        except ValueError as error:
            raise Refusal(f"At {site}, {name} {error}") from None
        forms[name] = f"{array.dtype.name}{list(array.shape)}"
        # Arrays are added by position, so the labels of pandas must agree as well.
        if labels := trees.pandas_labels(leaf):
            forms[name] += f" with the labels {labels!s:.100} ({frames.checksum(labels)})"
        # The axes are named from the last one, which holds the columns of a table.
        for number, names in enumerate(reversed(_columns.of_axes(leaf))):
            if names:
                columns[f"{name}{'.T' * number}"] = names
        arrays.append(array.astype(np.int64 if array.dtype.kind in "biu" else np.float64))
    if not any(array.size for array in arrays):
        raise Refusal(f"At {site}, values has no numbers. Pass at least one.")
    layout = frames.checksum(list(forms.items()))
    form: dict[str, Any] = {"the list of leaves": list(forms), **forms}
    if len(forms) > _MAX_NAMED_LEAVES:
        form = {"the list of leaves": comparison.fingerprint(layout, [])}
    return Summands(arrays, layout, form, _columns.to_settings(columns, count), {})


def _checked_array(leaf: Any, count: int) -> np.ndarray:
    """Converts a leaf that `count` sites can add. An error's message continues the leaf's name."""
    array = np.array(None)
    with contextlib.suppress(TypeError, ValueError):  # For example, a random key.
        array = np.asarray(leaf)
    if array.dtype.kind in "biu" or type(leaf) is int:  # NumPy has no dtype for a very large int.
        limit: float = np.iinfo(np.int64).max // count
        largest: float = max(int(array.max(initial=0)), -int(array.min(initial=0)))
    elif jnp.issubdtype(array.dtype, jnp.floating) and array.dtype.itemsize <= 8:
        limit = np.finfo(np.float64).max / (count + 1)  # With a margin for rounding.
        largest = np.abs(array.astype(np.float64)).max(initial=0)
    else:
        raise ValueError(
            f"has the type {getattr(leaf, 'dtype', type(leaf).__name__)}. Pass booleans, integers or "
            "real numbers of at most 64 bits."
        )
    if not largest < np.inf or np.ma.is_masked(leaf):
        raise ValueError(
            "has a value that is missing or not finite. Remove or replace the missing values in the "
            "data of that site, and start all sites again."
        )
    if largest > limit:
        raise ValueError(
            f"has a value whose magnitude exceeds {limit:.3g}, so the sum could overflow. Scale the "
            "values down at all sites."
        )
    return array
