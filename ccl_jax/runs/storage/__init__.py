"""The files of a stored run.

directory       the run directory and its lock
signals         saving before a signal ends the process
formats         the numbered formats, and their migrations
frozen_file     the frozen weights of a task's model
saved_settings  the settings with which --resume continues
unsaved         stand-ins for a run that writes no files
"""

from ccl_jax._core import lazy

lazy.attach(__name__, optional=("site_task_file",))
