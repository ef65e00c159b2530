"""The setting --class_weights."""

import numpy as np
import pytest

from ccl_jax.data.class_weights import class_weights

NAMES, COUNTS = ("ok", "cracked", "type:b"), np.array([90, 10, 0])


def test_balanced_weights_give_each_class_the_same_total():
    weights = class_weights("balanced", NAMES, COUNTS)
    np.testing.assert_allclose(weights * COUNTS, [50, 50, 0])


def test_listed_classes_get_their_weights():
    assert class_weights("cracked:3, type:b:0.5", NAMES, COUNTS) == (1, 3, 0.5)
    assert class_weights(None, NAMES, COUNTS) == ()


@pytest.mark.parametrize("setting", ["cracked", "cracked:0", "cracked:nan", ":2", ""])
def test_invalid_entries_are_refused(setting):
    with pytest.raises(ValueError, match="CLASS:WEIGHT"):
        class_weights(setting, NAMES, COUNTS)


def test_an_unknown_class_lists_the_known_ones():
    with pytest.raises(ValueError, match=r"'broken'.*ok, cracked"):
        class_weights("broken:2", NAMES, COUNTS)
