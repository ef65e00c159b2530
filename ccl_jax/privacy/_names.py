"""Names and phrases that every run imports, which must not load the code of private training."""

CENTRE = "centre"
"""The entry of `TrainState.kept` that holds the mean of `centring`, `[agents, features]`."""

# Reasons why a model that was trained with DP-SGD is not private.
EXACT_SUMS = "its preprocessing uses exact statistics from sum_over_sites"
STORED_STATISTICS = "its model contains the exact statistics of its preprocessing"
INITIALIZED_FROM_DATA = "its initial parameters depend on a training example"
UNPROTECTED_START = (
    "training started from a model without a guarantee for the same unit. The numbers hold only for "
    "data on which that model was not trained"
)
