"""One training step of the sites in a process, whose messages leave the compiled program.

site_step        compiles a step, and runs it for each site
stages           splits a JAX function at the points where it communicates
round            the `Round` that marks these points
routing          the rows of a message that each neighbour receives
exchange         the interface that moves messages, and sums over all sites
sweeps           messages up and down a spanning tree
compressed_sums  the encoding of those sums
"""
