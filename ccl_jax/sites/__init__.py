"""Sites: hospitals, plants or farms that train together, each on data that nobody else reads.

The package has five layers, and each imports only those below it:

  images, tasks   the data and the model of `experiments.site`; they share the `defaults`
  joint_run       trains the `Run` of either with `train_at_site`
  arrays          `train_at_site` for any step, and `sum_over_sites`
  driver          the protocol between the sites, which knows neither images nor `Config`
  _transport      encrypted links between neighbours, which know nothing about training
"""

# The commands use these modules to create and read keys and site files.
from ccl_jax.sites._transport import identity, site_file
