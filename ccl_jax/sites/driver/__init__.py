"""The protocol between real sites, for any model and any data. docs/site_reference.md describes it.

connection, site_log   how a site reaches the others, and its log file
disclosure, consent    the messages of a run or sum, and the rule by which a site refuses them
ledger, recording      the record of all runs and sums of a site, and one call's entry
call                   one run or sum: whom a site can meet, and how it leaves
outcomes               the earlier calls of a program, whose results a neighbour may still need
serving, handover      sends such a result; fetches one, and stays until the neighbours have it
meeting                the meeting that starts, repairs and changes a group of sites
points                 the state from which a group continues
checkpoints            a site's states on its disk
replicas               copies a state to a neighbour, and keeps the models of exact averages identical
key_agreement          the keys of a group's masks
step/                  one training step, and the operations over all members
summing, stored_sums   a sum over all sites outside of training, and its file
rehearsal              a call without training, for --check
run_identity           ties a directory and its data to one run
fingerprints           shows that all sites train the same model in the same way
recovery               which methods can continue without a site
absences               who took part in which steps
balancing, following   smaller batches and skipped updates at slow sites
step_times, bottleneck the parts of a step's time, and advice on the slowest
waiting                the notes on a wait
earlier_results        the results of a run before it was extended
"""
