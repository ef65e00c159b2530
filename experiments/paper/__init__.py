"""The command that runs the CCL paper's experiments, with its time estimate and its verdict."""
