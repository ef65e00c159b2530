"""One training step of a site, whose messages leave the compiled program.

site_step        compiles a step, and runs it
stages           splits a JAX function at the points where it communicates
round            the `Round` that marks these points
routing          the rows of a message that each neighbour receives
exchange         the interface that moves messages
tree             spanning trees, and the one walk up and down a tree
collectives      the operations over all members that are not sums
sums             plain sums and means, whose `sum_parts` travel along several trees at once
compressed_sums  the encoding of those parts
secure_sums      masked sums, with their `fixed_point` numbers and their `masks`
"""
