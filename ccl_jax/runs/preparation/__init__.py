"""Builds and checks a `Run` from a `Config` and a `Problem`, without writing any file.

building                    the steps of that, in order
run_data                    the division of the examples among the agents
protection, feeding         the privacy mechanism and the batches of a run
python_objects              the objects that `train` accepts in place of names
location                    the interface that sites implement
provenance                  the versions and devices with which a run is made
run_inputs                  the checksums that a resumed or loaded run must match
agent_groups                the number of agents that fit on an accelerator at once
untrained                   finds examples outside the range of the model or the loss
known_problems              warnings about settings that train badly
"""

from ccl_jax.runs.preparation._procedure import (
    Facts,
    first_exact_step,
    make_procedure,
    make_topology,
    outline,
    with_gossip_defaults,
)
from ccl_jax.runs.preparation._run import Run
from ccl_jax.runs.preparation._speeds import may_name_clients
from ccl_jax.runs.preparation._workdir import (
    as_begun,
    check_directory,
    more_epochs,
    needs_fine_tuning_rate,
    new_workdir,
    stored_run,
)
from ccl_jax.runs.preparation.building import (
    as_in_training,
    make_plan,
    precision,
    rebuild,
    request_devices,
)

__all__ = ["Run"]
