"""Checks the results and the speed of ccl_jax on the available devices."""
