"""The duration of a ring all-reduce, without replaying each of its 2 N (N - 1) messages.

Link i leads from agent i to agent i + 1, and carries one message in each of H = 2 (N - 1) hops. A
message leaves when the previous one has left, and when the sender has received its own message of the
previous hop. The last arrival on a link is therefore the end of a longest chain of H messages. Such a
chain begins at some link i, crosses the links from i to j, and spends its remaining hops on the slowest
of them:

    arrival_j = max_i  start_i + sum_k (latency_k + transfer_k) + (H - (j - i + 1)) max_k transfer_k

Here k runs from i to j. The times are float64 nanoseconds, which are exact for 100 days.
"""

import numpy as np

from ccl_jax.network.traffic import all_reduce_rounds


def last_arrivals(starts: np.ndarray, latencies: np.ndarray, transfers: np.ndarray) -> np.ndarray:
    """Returns when the last message of each link arrives. All arrays are `[N]`, with N > 1.

    Args:
      starts: When the first message of each link can leave.
      latencies: The latency of each link.
      transfers: The time for which one message occupies each link.
    """
    links, hops = len(starts), all_reduce_rounds(len(starts))
    # A chain can circle the ring almost twice. It ends in the third lap, which the slowest link begins.
    order = (np.arange(3 * links) + transfers.argmax()) % links
    starts, transfers = starts[order], transfers[order]
    crossings = latencies[order] + transfers

    def terms(span: slice, slowest: float) -> tuple[np.ndarray, np.ndarray]:
        """Divides the formula into a term of i and a term of j, for a given slowest transfer."""
        gains = crossings[span] - slowest
        totals = np.cumsum(gains)
        return starts[span] - (totals - gains), totals + hops * slowest

    # These chains cross the slowest link of the ring.
    last_lap = np.arange(2 * links, 3 * links)
    of_first, of_last = terms(slice(None), transfers[0])
    best_from = np.maximum.accumulate(of_first[2 * links :: -1])[::-1]
    arrivals = np.zeros(3 * links)
    arrivals[last_lap] = best_from[last_lap - hops + 1] + of_last[last_lap]

    # Any other chain crosses one of the slowest links of a span, or lies between two of them.
    spans = [(2 * links + 1, 3 * links)]
    while spans:
        begin, end = spans.pop()
        slowest = transfers[begin:end].max()
        cuts = np.flatnonzero(transfers[begin:end] == slowest)
        of_first, of_last = terms(slice(begin, end), slowest)
        edges = [*cuts.tolist(), end - begin]
        best_until = np.repeat(np.maximum.accumulate(of_first)[cuts], np.diff(edges))
        reached = slice(begin + edges[0], end)
        arrivals[reached] = np.maximum(arrivals[reached], best_until + of_last[edges[0] :])
        between = zip([-1, *edges], edges, strict=False)
        spans += [(begin + left + 1, begin + right) for left, right in between if right > left + 1]
    return np.roll(arrivals[last_lap], order[0])
