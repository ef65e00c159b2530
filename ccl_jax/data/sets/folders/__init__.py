"""Reads a folder of images into a `Manifest`, a table with one row for each file.

There are three stages: `_facts` collects paths, headers and tables; `_resolve` chooses the label, site
and patient of each image; `_validate` checks the result and completes the split. docs/data.md states
the rules. `_trials` tries the flags that a message offers, and `read_template` lists a folder that no
rule can read.

`read_manifest` returns the table, and `as_rows` its cells. `find`, `find_site`, `find_sites` and
`find_several` convert it to training and test images, and `find_all` to images for prediction.
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.data.sets.folders._files import CONTACT_SHEET
    from ccl_jax.data.sets.folders._images import FolderImages, Found
    from ccl_jax.data.sets.folders._manifest import Manifest, Row
    from ccl_jax.data.sets.folders._manifest_file import as_rows
    from ccl_jax.data.sets.folders._prediction import find_all
    from ccl_jax.data.sets.folders._reader import (
        find,
        find_published,
        find_several,
        find_site,
        find_sites,
        for_partition,
        read_manifest,
        site_folders,
    )
    from ccl_jax.data.sets.folders._settings import FOLDERS, NONE, Ambiguous, Layout, NothingSaid
    from ccl_jax.data.sets.folders._template import read_template as read_template
    from ccl_jax.data.sets.folders._trials import template_advice as template_advice
    from ccl_jax.data.sets.folders._validate import SHARED_TESTS as SHARED_TESTS


lazy.attach(__name__)
