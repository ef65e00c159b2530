"""The Sphinx configuration of the documentation site.

    sphinx-build -W -c docs . build/site

The repository's root is the source directory, so the relative links of the Markdown files work both
on the site and in a checkout. A broken link is a warning, which -W turns into an error.
"""

import json
import operator
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from sphinx.application import Sphinx

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

import ccl_jax  # noqa: E402

# Otherwise autodoc would import the command `prepare` in place of the function `ccl_jax.prepare`.
sys.meta_path.remove(ccl_jax._core.launcher.Finder)

project = "ccl_jax"
release = ccl_jax.__version__
extensions = ["myst_nb", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "docs/tutorials/*.ipynb", "experiments/results/**.md"]
include_patterns += ["examples/README.md"]
html_theme = "furo"
html_show_copyright = False
html_copy_source = False
html_static_path = ["_static"]
html_css_files = ["site.css"]
myst_heading_anchors = 4
# The site shows the stored output of the tutorials. The tests execute them.
nb_execution_mode = "off"
nb_render_markdown_format = "myst"
default_role = "code"
autodoc_typehints = "none"
autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
napoleon_use_ivar = True
# Napoleon would take the text before a colon in these sections for a type.
napoleon_custom_sections = ["Returns", "Yields"]

SECTIONS = {
    "Tutorials": ("tutorials/paper", "tutorials/own_method", "tutorials/sites"),
    "Guides": (
        *(
            "library",
            "tasks",
            "tables",
            "table_results",
            "text",
            "running",
            "scaling",
            "data",
            "fine_tuning",
            "after_training",
        ),
        *("personal", "time", "studies", "extending", "troubleshooting", "../examples/README"),
    ),
    "Sites and privacy": (
        "site_report",
        "sites",
        "site_operation",
        "secure_sums",
        "ledger",
        "privacy",
    ),
    "Reference": (
        *("algorithms", "fedavg", "method", "losses", "network", "site_reference"),
        *("study_reference", "api", "paper", "related", "code"),
    ),
    "Evidence": ("results", "benchmark"),
}
API_ROW = re.compile(r"^\| \[`(ccl_jax\.[\w.]+)`\]\(\S+\) \|", re.MULTILINE)
LINK = re.compile(r"\[([^][]+)\]\(([\w./-]+)\)")
COLAB_NOTEBOOK = re.compile(r"\]\(([./]*experiments/notebooks/\w+\.ipynb)\)")


def navigation() -> str:
    """The hidden tables of contents from which the sidebar is built."""
    sections = {title: [f"docs/{page}" for page in pages] for title, pages in SECTIONS.items()}
    sections["Project"] = sorted(page.stem for page in ROOT.glob("*.md") if page.stem != root_doc)
    return "".join(
        f"\n```{{toctree}}\n:hidden:\n:caption: {title}\n\n" + "\n".join(entries) + "\n```\n"
        for title, entries in sections.items()
    )


def autodoc_directive(name: str) -> str:
    """The directive that renders the docstring of a public name."""
    target = operator.attrgetter(name.removeprefix("ccl_jax."))(ccl_jax)
    if not callable(target):
        return f".. py:data:: {name}\n"
    if not isinstance(target, type):
        return f".. autofunction:: {name}\n"
    # Fields are described by the Attributes section of the class.
    fields = ", ".join(getattr(target, "__annotations__", {}))
    options = [":members:", f":exclude-members: {fields or '__init__'}"]
    if target is ccl_jax.network.Round:  # Its methods are divided among private base classes.
        options.append(":inherited-members:")
    return f".. autoclass:: {name}\n" + "".join(f"   {option}\n" for option in options)


def with_reference(section: str) -> str:
    """Appends the documentation of all names in a section's table, and links the table to it."""
    directives = "\n".join(map(autodoc_directive, API_ROW.findall(section)))
    if not directives:
        return section
    return API_ROW.sub(r"| {py:obj}`\1` |", section) + f"\n```{{eval-rst}}\n{directives}```\n\n"


def without_directory_links(page: str, text: str) -> str:
    """Replaces links to existing directories, which a site cannot show, by their text."""
    parent = (ROOT / page).parent
    return LINK.sub(lambda link: link[1] if (parent / link[2]).is_dir() else link[0], text)


def with_download_link(page: str, text: str) -> str:
    """Adds a link to a tutorial's notebook below its introduction."""
    notebook = json.loads(text)
    link = f"\n\n**{{download}}`Download this notebook <{Path(page).name}.ipynb>`**"
    notebook["cells"][0]["source"].append(link)
    return json.dumps(notebook)


def drop_attribute_types(
    app: Sphinx, what: str, name: str, member: Any, options: Any, lines: list[str]
) -> None:
    """Removes the types that Napoleon adds to attributes, which name private modules of JAX."""
    lines[:] = [line for line in lines if not line.startswith(":vartype ")]


def extend_page(app: Sphinx, page: str, source: list[str]) -> None:
    """Adds the parts of a page that only the site has."""
    source[0] = without_directory_links(page, source[0])
    # These notebooks are not pages of the site. The scheme "path:" makes their links downloads.
    source[0] = COLAB_NOTEBOOK.sub(r"](path:\1)", source[0])
    if page == root_doc:
        source[0] += navigation()
    elif page == "docs/api":
        source[0] = "".join(map(with_reference, re.split(r"(?m)^(?=## )", source[0])))
    elif page.startswith("docs/tutorials/"):
        source[0] = with_download_link(page, source[0])
    elif page.startswith("experiments/"):
        # The results of studies are reached by links, not from the sidebar.
        title = "" if source[0].startswith("# ") else f"# {Path(page).parent.name}\n\n"
        source[0] = f"---\norphan: true\n---\n{title}{source[0]}"


def copy_index(app: Sphinx, error: Exception | None) -> None:
    """Makes the README the site's front page."""
    front_page = Path(app.outdir, f"{root_doc}.html")
    if error is None and front_page.exists():
        shutil.copyfile(front_page, front_page.with_name("index.html"))


def setup(app: Sphinx) -> None:
    app.connect("source-read", extend_page)
    app.connect("autodoc-process-docstring", drop_attribute_types, priority=600)
    app.connect("build-finished", copy_index)
