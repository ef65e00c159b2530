import atexit
import gc
import os

# What JAX traces for a run stays: looking for garbage in it again and again, and once more at the end,
# took an eighth of a short run's processor time.
gc.set_threshold(10_000)
atexit.register(gc.freeze)

from ccl_jax import plots  # noqa: E402

# A notebook hands its backend to the commands that it starts, where it may be missing.
if os.environ.get("MPLBACKEND", "agg") != "agg":
    plots.load_matplotlib()
