"""One training step of the sites in a process, whose messages leave the compiled program.

site_step        compiles a step, and runs it for each site
stages           splits a JAX function at the points where it communicates
round            the `Round` that marks these points
routing          the rows of a message that each neighbour receives
exchange         the interface that moves messages, and the collectives around training
sweeps           messages up and down a spanning tree
sums             the sums of a step, whose parts travel along several trees at once
compressed_sums  the encoding of those parts
"""
