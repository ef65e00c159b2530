"""Parsing Python code."""

import ast
import gc

from ccl_jax._core import syntax


def test_a_garbage_collection_cannot_interrupt_the_parser():
    # The callback stands in for a thread that reads a NumPy file, which also uses the parser.
    def parse_something_else(phase, info):
        ast.literal_eval("{'shape': (3,)}")

    source = b"x = [f(1) for _ in y]\n" * 5000
    thresholds = gc.get_threshold()
    gc.set_threshold(700)
    gc.callbacks.append(parse_something_else)
    try:
        tree = syntax.parse(source)
    finally:
        gc.callbacks.remove(parse_something_else)
        gc.set_threshold(*thresholds)
    assert len(tree.body) == 5000
    assert gc.isenabled()
