"""A plain event loop for asynchronous methods, with exact times and one Python object per agent."""

import dataclasses
from fractions import Fraction

import numpy as np

ARRIVE, UPDATE, SEND = range(3)


@dataclasses.dataclass
class Setting:
    """The problem and the network. `peer(i, n)` is the peer of agent i's n-th contact."""

    start: np.ndarray
    gradient: object
    peer: object
    compute: list
    transfer: Fraction
    latency: Fraction
    lr: float


def ad_psgd(setting, gradients, momentum):
    """Returns the models, gradients and messages of each agent before gradient `gradients` + 1."""
    agents = range(len(setting.compute))
    x, stale = [setting.start] * len(agents), [setting.start] * len(agents)
    velocity = [0 * setting.start] * len(agents)
    complete_at, link_free_at, exchanges = list(setting.compute), [0] * len(agents), {}
    done, sent, now = [0] * len(agents), [0] * len(agents), 0
    while True:
        events = [(end, ARRIVE, 0, i, j) for i, (end, j) in exchanges.items()]
        for i in set(agents) - set(exchanges):
            j = setting.peer(i, done[i])
            start = max(now, complete_at[i], link_free_at[i], link_free_at[j])
            events.append((start, SEND, complete_at[i], i, j))
        time, kind, _, i, j = min(events)
        if kind == SEND and sum(done) == gradients:
            return np.stack(x), done, sent, now
        now = time
        if kind == ARRIVE:
            x[i] = x[j] = (x[i] + x[j]) / 2
            del exchanges[i]
            continue
        velocity[i] = momentum * velocity[i] + setting.gradient(i, stale[i])
        x[i] = stale[i] = x[i] - setting.lr * velocity[i]
        complete_at[i] = now + setting.compute[i]
        link_free_at[i] = link_free_at[j] = now + setting.transfer
        exchanges[i] = (now + setting.transfer + 2 * setting.latency, j)
        done[i], sent[i], sent[j] = done[i] + 1, sent[i] + 1, sent[j] + 1


def gossip_learning(setting, gradients, merge, first_timers, period):
    """Like `ad_psgd`. A model is a pair of its weights and its age."""
    agents = range(len(setting.compute))
    initial = (setting.start, 0)
    model, merged = [initial] * len(agents), [initial] * len(agents)
    inbox, is_unread = [[initial, initial] for _ in agents], [False] * len(agents)
    complete_at, timer_at = dict(enumerate(setting.compute)), list(first_timers)
    link_free_at, sends_until, under_way = [0] * len(agents), [0] * len(agents), {}
    done, sent, now = [0] * len(agents), [0] * len(agents), 0
    while True:
        events = [(end, ARRIVE, 0, i, j) for end, i, j in under_way]
        events += [(time, UPDATE, 0, i, i) for i, time in complete_at.items()]
        for i in agents:
            j = setting.peer(i, sent[i])
            start = max(now, timer_at[i], sends_until[i], link_free_at[j])
            events.append((start, SEND, timer_at[i], i, j))
        time, kind, _, i, j = min(events)
        if kind == UPDATE and sum(done) == gradients:
            return np.stack([weights for weights, _ in model]), done, sent, now
        now = time
        if kind == SEND:
            under_way[now + setting.transfer + setting.latency, i, j] = model[i]
            sends_until[i] = now + setting.transfer
            link_free_at[j], timer_at[i], sent[i] = (
                now + setting.transfer,
                now + period,
                sent[i] + 1,
            )
        elif kind == ARRIVE:
            inbox[j].append(under_way.pop((now, i, j)))
            is_unread[j] = True
        else:
            weights, age = merged[i]
            model[i] = (weights - setting.lr * setting.gradient(i, weights), age + 1)
            done[i] += 1
            del complete_at[i]
        if is_unread[j] and j not in complete_at:
            (one, age), (other, other_age) = inbox[j][-1], model[j]
            other = inbox[j][-2][0] if merge == "previous" else other
            share = age / max(age + other_age, 1) if merge == "age" else 0.5
            merged[j] = (share * one + (1 - share) * other, max(age, other_age))
            complete_at[j], is_unread[j] = now + setting.compute[j], False
