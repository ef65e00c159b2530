"""Compares the modelled time with that of real sites; see `command`."""
