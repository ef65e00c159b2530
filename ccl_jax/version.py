"""The version, which needs no import of the package to be read."""

__version__ = "0.8.0"
