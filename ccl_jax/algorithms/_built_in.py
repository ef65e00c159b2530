"""The registry with all built-in methods in it."""

# First, so that a method written as an extension also works as a module of this package.
from ccl_jax.algorithms.base import REGISTRY, register

# isort: split
from ccl_jax.algorithms import (
    _ad_psgd,
    _gossip_learning,
    adagossip,
    aug_dgm,
    baselines,
    beer,
    cga,
    choco,
    d2,
    decentlam,
    diloco,
    dpa,
    dsgd,
    edm,
    extra,
    gradient_tracking,
    gut,
    kgt,
    led,
    momentum_tracking,
    muon,
    ngc,
    nids,
    optimizers,
    push_sum,
    quasi_global,
    quasi_global_adam,
    relay,
    tree_all_reduce,
)
