"""Builds and checks a `Run` from a `Config`, without writing any file.

building                    the names below
sources, held_out           reading the datasets, and holding out their test images
run_data, own_images        the partition of a dataset, and defaults for a user's own images
protection, feeding         the privacy mechanism and the batches of a run
task_data, task_model       the examples, the model and the step of a registered task
in_memory, python_objects   the arrays and objects that `train` accepts in place of names
first_classifier            the classifier with which fine-tuning starts
location                    the interface that sites implement
provenance                  versions and checksums, which a resumed run must match
stored_data, own_code       the checksums of a run's data and of a user's code
closed_over                 the checksum of the frozen weights that a task's model closes over
known_problems              warnings about settings that train badly
"""

from ccl_jax.runs.preparation._defaults import fine_tuning_rate, with_gossip_defaults
from ccl_jax.runs.preparation._run import model_to_trace
from ccl_jax.runs.preparation._speeds import may_name_clients
from ccl_jax.runs.preparation._workdir import (
    as_begun,
    check_directory,
    more_epochs,
    needs_fine_tuning_rate,
    new_workdir,
)
from ccl_jax.runs.preparation.building import (
    Run,
    build,
    build_with_objects,
    check_method,
    check_settings,
    make_model,
    make_plan,
    make_topology,
    outline_step,
    precision,
    prepare,
    prepare_memory,
    rebuild,
    request_devices,
)

__all__ = ["Run", "prepare"]
