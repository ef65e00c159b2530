"""The store records the public names of a release, and no private ones."""

import json

from tests.released import store

SOURCES = {
    "ccl_jax/_hidden.py": "def helper(x): ...",
    "ccl_jax/_package/inner.py": "def helper(x): ...",
    "ccl_jax/base.py": "class Base:\n  first: int\n  _: KW_ONLY\n  named: int\n  _cache: int",
    "ccl_jax/api/__init__.py": (
        "from ccl_jax.base import Base\n"
        "class Child(Base):\n  second: int\n"
        "def function(x, *, y): ...\n"
        "def _helper(x): ...\n"
        "_CONSTANT = 1"
    ),
}


def test_private_names_are_skipped_and_inherited_fields_are_stored(tmp_path, monkeypatch):
    def git(command, *arguments):
        return "\n".join(SOURCES) if command == "ls-tree" else SOURCES[arguments[0].split(":")[1]]

    monkeypatch.setattr(store, "git", git)
    store.store("commit", tmp_path)
    assert json.loads((tmp_path / "names.json").read_text()) == {
        "ccl_jax.base": {"Base": ["first", "*", "named"]},
        "ccl_jax.api": {"Child": ["first", "second", "*", "named"], "function": ["x", "*", "y"]},
    }
