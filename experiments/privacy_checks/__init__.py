"""Measurements of differentially private training; see docs/privacy.md."""
