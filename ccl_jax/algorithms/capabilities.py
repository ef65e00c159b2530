"""Whether a method stays what it is on a network and a platform, by what it has declared."""

import numpy as np

from ccl_jax.algorithms import base, graph_checks
from ccl_jax.graphs import Topology
from ccl_jax.network import Network, custom_compressor, events, low_bit
from ccl_jax.network.compression import INT8


def check_network(method: base.Method, network: Network, **hyperparameters: object) -> None:
    """Makes sure that a method stays what it is when agents talk rarely, often, compressed or lossily.

    Args:
      method: The method.
      network: How agents talk.
      **hyperparameters: Those that were given.

    Raises:
      ValueError: It does not; the message says why and what to do.
    """
    if method.capabilities and method.capabilities.how == "events":
        try:
            events.check_network(network)
        except ValueError as error:
            raise ValueError(f"{method.name}: {error}") from error
    wanted = {
        "local_steps": network.local_steps > 1,
        "gossip_steps": network.gossip_steps > 1,
        "compression": network.compressor is not None,
        "faults": network.faults.any,
        "message_noise": network.message_noise > 0,
        "merge_at": network.average_from is not None,
    }
    asked = [setting for setting, on in wanted.items() if on]
    if not asked:
        return
    name, bears = method.name, method.capabilities
    if bears is None:
        raise ValueError(
            f"{name} does not declare support for {', '.join(asked)}. Remove any unsupported "
            "setting, or register the algorithm with capabilities=ccl_jax.algorithms.Capabilities(...)."
        )
    if wanted["local_steps"] and not bears.rarely:
        raise ValueError(
            f"local_steps is {network.local_steps}, but {name} needs an exchange in every step. "
            "Remove --local_steps, or use another algorithm."
        )
    if wanted["local_steps"] and bears.by_chance and network.coins is None:
        raise ValueError(
            f"local_steps is {network.local_steps}, and {name} communicates at random steps. Pass "
            "`coins=SEED` to the network, or use led for regular exchanges."
        )
    if wanted["gossip_steps"] and bears.how != "gossip":
        raise ValueError(
            f"gossip_steps is {network.gossip_steps}, but {name} does not gossip. Remove "
            "--gossip_steps."
        )
    if bears.along_tree and isinstance(network.compressor, custom_compressor.CustomCompressor):
        raise ValueError(network.compressor.refusal_of_sums(name))
    is_low_bit = isinstance(network.compressor, low_bit.Codec)
    if bears.along_tree and not is_low_bit and network.compressor not in (None, INT8):
        raise ValueError(
            f"{name} supports only int8, int4 and int2. Use, for example, --compression=int4."
        )
    if wanted["compression"] and bears.how != "gossip" and not bears.along_tree:
        raise ValueError(
            f"Compression applies to gossip, but {name} does not gossip. Remove --compression."
        )
    if wanted["compression"] and bears.uncompressed:
        raise ValueError(f"{name} {bears.uncompressed}, or remove --compression.")
    if is_low_bit and not bears.along_tree:
        raise ValueError(
            f"int4 and int2 apply only to tree-all-reduce and diloco. With {name}, use "
            "--compression=int8."
        )
    if wanted["message_noise"] and bears.how == "average":
        raise ValueError(
            f"message_noise applies to messages between neighbours, but {name} takes exact averages "
            "over all agents. Remove --message_noise."
        )
    if wanted["message_noise"] and bears.noiseless:
        raise ValueError(
            f"{name} {bears.noiseless}. Remove --message_noise, or use another algorithm."
        )
    if wanted["message_noise"] and bears.adds_up:
        raise ValueError(
            f"{name} accumulates received values, so noise would grow without bound "
            "(arXiv:2210.00551). Remove --message_noise, or use an algorithm without gradient "
            "tracking, bias correction or push-sum, such as dsgdm-n."
        )
    if wanted["merge_at"] and bears.how != "gossip":
        raise ValueError(
            f"merge_at replaces gossip by exact averages, but {name} does not gossip. Remove "
            "--merge_at."
        )
    if wanted["merge_at"] and graph_checks.static in method.checks:
        raise ValueError(
            f"merge_at changes the graph, but {name} requires a static graph. Use --final_merge, "
            "which averages after the last step, or another algorithm."
        )
    if wanted["faults"]:
        _check_faults(method, bears, network, hyperparameters)


def check_platform(method: base.Method, platform: str) -> None:
    """Makes sure that a method stays what it is where it runs.

    Args:
      method: The method.
      platform: As `jax.default_backend` says it: "cpu", "gpu" or "tpu".

    Raises:
      ValueError: It does not; the message says why and what to do.
    """
    if platform == "tpu" and method.capabilities and method.capabilities.float64:
        raise ValueError(
            f"{method.name} needs float64, which TPUs do not support natively. Run it on a CPU or a "
            "GPU, or use a similar algorithm, such as ngc."
        )


def check_mixed_statistics(method: base.Method) -> None:
    """Makes sure that a method mixes, where statistics of batch norm are to be mixed.

    Raises:
      ValueError: It does not, and talks otherwise or not at all.
    """
    declared = method.capabilities
    if declared and declared.how != "gossip" and not declared.averages_every_step:
        raise ValueError(
            f"gossip_batch_stats mixes with neighbours, but {method.name} does not gossip. Remove "
            "--gossip_batch_stats."
        )


def _check_faults(
    method: base.Method,
    bears: base.Capabilities,
    network: Network,
    hyperparameters: dict[str, object],
) -> None:
    settings = method.hyperparameters | method.fixed | hyperparameters
    why = bears.lossless(settings) if callable(bears.lossless) else bears.lossless
    both_ways = (graph_checks.undirected, graph_checks.tree, graph_checks.doubly_stochastic)
    if network.faults.straggle and (bears.keeps_sums or why):
        broken = (
            "tracks sums over all agents"
            if bears.keeps_sums
            else "requires the messages of the current step"
        )
        _refuse(method, f"{broken}, so it does not support stale messages. Remove --straggle")
    loses_messages = network.faults.drop and not bears.along_tree
    if why and (loses_messages or network.faults.offline):
        _refuse(method, why)
    if bears.along_tree:
        return
    if network.faults.one_way and any(check in method.checks for check in both_ways):
        _refuse(method, "needs links that fail in both directions. Remove --drop_one_way")
    if graph_checks.doubly_stochastic in method.checks and not _is_symmetric(network.topology):
        _refuse(method, "tolerates faults only with symmetric weights. Use a graph such as ring")


def _is_symmetric(topology: Topology) -> bool:
    weights = topology.sparse.weights.without_diagonal()
    return not topology.directed and np.allclose(weights.values, weights.transposed.values)


def _refuse(method: base.Method, why: str) -> None:
    raise ValueError(
        f"{method.name} {why}. For a network with faults, you can also use another algorithm."
    )
