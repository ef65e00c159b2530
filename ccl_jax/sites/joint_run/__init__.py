"""Everything that tasks and image classifiers have in common at a real site.

The site builds the same `Run` as a simulation, from its own examples and the sizes of the other sites.
It therefore takes the same steps, on the same batches.

messages       lists the messages of the run and of its sums
sums           computes the sums that the run needs before its first step
stopping       the settings of --early_stopping
training       calls `train_at_site`
final_models   scores and saves its result
check          rehearses the start, for --check
"""
