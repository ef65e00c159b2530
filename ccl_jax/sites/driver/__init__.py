"""The life of a run at a real site, for any model and any data.

A caller describes its training as a `task.Task`, and hands it to a `life.Site`.

  connection, site_log   how a site reaches the others, and its log file
  disclosure, consent    the messages of a run or sum, and the rule by which a site refuses them
  ledger, recording      the record of all runs and sums of a site, and one call's entry
  life                   the phases of a run: `start`, `training` and `ending`
  balancing              the batch sizes with which all sites take the same time
  following              slow sites that receive the updated model from a neighbour
  rehearsal              the start without training, for --check
  run_identity           ties a directory and its data to one run
  fingerprints           shows that all sites train the same model in the same way
  step/                  one training step
  checkpoints            the state, and the messages that neighbours may need again
  position               the state after the last completed step
  private_steps          the private steps that must not be repeated with data
  stopping               ends a run early at the same step at all sites
  protocols              the two ways to recover from a failure
  recovery               which methods can continue without a site
  neighbors              failures during gossip
  waiting, departure     notes on a wait, and the last messages of a failed site
  group, replicas        failures during exact averages, and keeping the models identical
  model_mean             the consensus model, without sending the arrays that sites share
  final_report, absences who took part in which steps
  joint_sum, stored_sums a sum over all sites outside of training, and its file
  history                the earlier sums and runs of a program, which a neighbour may still need
  stored_failure         the failure that has ended a run for good
  earlier_results        the results of a run before it was extended
"""
