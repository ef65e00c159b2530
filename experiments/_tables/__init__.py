"""Generates the tables of measurements in the documentation from the records in a checkout.

`update` is the command. `sources` reads the records, `accuracy` and `speed` build the tables, and
`figure` draws the README's figure.
"""
