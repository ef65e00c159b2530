"""Draws the communication graphs and prints their properties.

    python -m experiments.topologies
    python -m experiments.topologies --agents=8 --topology=ring --topology=torus:2x4 --out=two.pdf

By default, all named graphs are shown. For a time-varying graph, the first three rounds are drawn.
Circles are agents. An arrow points from sender to receiver, and a plain line is an undirected edge.
"""

import pathlib
import sys
from collections.abc import Sequence
from typing import Any

import networkx as nx
import numpy as np
from absl import flags
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from ccl_jax import graphs, plots
from ccl_jax.graphs import static
from ccl_jax.graphs.topology import Topology
from ccl_jax.runs.summary import text_table
from experiments._support import commands
from experiments._support.commands import FlagValues

AGENTS = 16
FORMATS = (".png", ".pdf", ".svg")
ROUNDS_SHOWN = 3
COLUMNS = 6
PANEL_INCHES = 2.2
NODE, EDGE = plots.COLORS[0], plots.COLORS[-1]
# Graphs whose agents are spread out by their distances; those of others stand on a circle.
SPREAD = ("star", "tree", "hypercube", "dyck", "true-dyck", "petersen")
SPREAD += ("networkx", "file", "directed-file")

# A larger graph would be a blot, and drawing it would take minutes.
_MAX_DRAWN_AGENTS, _MAX_DRAWN_EDGES = 500, 5_000


def define_flags() -> flags.FlagValues:
    """The flags of this main, in a set of their own."""
    values = FlagValues()
    here = {"flag_values": values}
    text = f"number of agents; default: {AGENTS}, or the fixed size of the graph"
    flags.DEFINE_integer("agents", None, text, lower_bound=1, **here)
    flags.DEFINE_multi_string("topology", None, "graph to show; repeatable; default: all", **here)
    flags.DEFINE_enum("weights", "auto", ["auto", *graphs.WEIGHTS], "mixing weights", **here)
    text = "whether the rows (averaging) or columns (push-sum) of the mixing matrix sum to 1"
    flags.DEFINE_enum("stochastic", "row", ["row", "column"], text, **here)
    flags.DEFINE_integer("seed", 0, "seed of random graphs", **here)
    flags.DEFINE_string("out", "topologies.png", "output file: .png, .pdf or .svg", **here)
    return values


def table(topologies: Sequence[Topology]) -> str:
    """Formats the measures of each topology as lines of text."""
    text = lambda x: f"{x:z.4g}" if isinstance(x, float) else str(x)
    rows = [
        {name.replace("_", " "): text(x) for name, x in facts.items()}
        for facts in map(graphs.describe, topologies)
    ]
    return text_table(list(rows[0]), [list(row.values()) for row in rows])


def positions(topology: Topology) -> np.ndarray:
    """Places the agents of a topology where its structure is seen; `[agents, 2]`."""
    kind, _, options = topology.name.partition(":")
    if kind == "torus":
        size = graphs.GRAPHS["torus"].parse(options)["size"] if options else None
        _, columns = size or static.grid_size(topology.agents)
        return np.array([(i % columns, -(i // columns)) for i in range(topology.agents)], float)
    graph = nx.from_numpy_array(topology.sparse.adjacency[0])
    places = (nx.kamada_kawai_layout if kind in SPREAD else nx.circular_layout)(graph)
    return np.array([places[i] for i in range(topology.agents)])


def draw(topologies: Sequence[Topology], path: str | pathlib.Path) -> None:
    """Draws topologies into one figure; the ending of `path` gives its format."""
    path = pathlib.Path(path)
    if path.suffix not in FORMATS:
        raise ValueError(f"{path} has an unsupported extension. Use one of {', '.join(FORMATS)}.")
    rounds = lambda topology: min(topology.rounds, ROUNDS_SHOWN)
    # Those with most rounds first, so that all rounds of a graph stand in one row.
    ordered = sorted(topologies, key=rounds, reverse=True)
    panels = [(topology, r) for topology in ordered for r in range(rounds(topology))]
    columns = min(COLUMNS, len(panels))
    rows = -(-len(panels) // columns)
    figure = Figure((PANEL_INCHES * columns, (PANEL_INCHES + 0.4) * rows), layout="constrained")
    axes = figure.subplots(rows, columns, squeeze=False).ravel()
    for ax in axes:
        ax.set_axis_off()
    for ax, (topology, r) in zip(axes, panels, strict=False):
        _draw_round(ax, topology, r)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=200, facecolor="white")


def _draw_round(ax: Axes, topology: Topology, r: int) -> None:
    degrees, name = topology.sparse.incoming.degrees[r], plots.text(topology.name, 34)
    title = f"{name}\nround 0 of {topology.rounds}"
    if topology.rounds == 1:
        span = " to ".join(map(str, sorted({degrees.min(), degrees.max()})))
        title = f"{name}\nN = {topology.agents}, degree {span}, gap {topology.spectral_gap:.3f}"
    ax.set_title(f"\nround {r}" if r else title, fontsize=7.5)
    if topology.agents > _MAX_DRAWN_AGENTS or degrees.sum() > _MAX_DRAWN_EDGES:
        ax.text(0.5, 0.5, "too large to draw", ha="center", fontsize=7.5)
        return
    received = topology.sparse.adjacency[r] > 0
    directed = (received != received.T).any()
    graph = nx.from_numpy_array(received.T, create_using=nx.DiGraph if directed else nx.Graph)
    # Edges that close the rows and columns of a grid would run over the others.
    bend = 0.12 if directed else 0.2 if topology.name.startswith("torus") else 0
    size = np.clip(1400 / topology.agents, 12, 80)
    nx.draw_networkx(
        graph,
        positions(topology),
        ax=ax,
        arrows=True,
        arrowstyle="-|>" if directed else "-",
        arrowsize=6,
        connectionstyle=f"arc3,rad={bend}",
        edge_color=EDGE,
        width=0.4 if len(graph.edges) > 200 else 0.9,
        node_size=size,
        node_color=NODE,
        edgecolors="white",
        linewidths=0.6,
        with_labels=topology.agents <= 32,
        font_size=4.5 if size > 50 else 3.6,
        font_color="white",
    )
    ax.set_aspect("equal", adjustable="datalim")
    ax.margins(0.16)


def choose(names: Sequence[str] | None, agents: int | None, **settings: Any) -> list[Topology]:
    """The graphs of these names; without any all that have one and fit the number of agents."""
    made = []
    every = [entry.example or key for key, entry in graphs.GRAPHS.items() if "file" not in key]
    for name in names or every:
        entry = graphs.GRAPHS.get(name.partition(":")[0])
        own = entry and entry.agents
        number = (agents or own if names else own or agents) or AGENTS
        try:
            made.append(graphs.make(name, number, **settings))
        except ValueError as error:
            if names:
                raise
            print(f"Skipped {name}: {error}")
    return made


def main(argv: Sequence[str] | None = None) -> int:
    """Draws and prints what the command line asks for; returns the exit code."""
    values = define_flags()

    def body() -> None:
        commands.output(values.out)
        settings = {key: values[key].value for key in ("weights", "stochastic", "seed")}
        chosen = choose(values.topology, values.agents, **settings)
        draw(chosen, values.out)
        print(table(chosen))
        print(f"figure: {values.out}")

    known = commands.listing(graphs.catalogue())
    return commands.run(body, values, argv, __doc__, f"\n\nGraphs:\n{known}")


if __name__ == "__main__":
    sys.exit(main())
