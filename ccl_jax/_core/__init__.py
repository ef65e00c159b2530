"""Helpers that several packages share: settings, limits, messages, random keys and names."""

from ccl_jax._core import lazy

lazy.attach(__name__, optional=("separability", "user_imports"))
