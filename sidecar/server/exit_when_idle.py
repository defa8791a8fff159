"""Decides when the sidecar of a batch pod may exit (``exit_after_clients_ms``).

A sidecar is also a voter, and agents on other nodes may need its vote to finish their work. The sidecar therefore exits
only after the whole cluster has had no session for the configured time. One log entry ends the last session on all
nodes, so all nodes exit at about the same time.

The sidecar waits at least ten minutes in two cases:

* Some node has never had an agent. That node's pod may have started late, so its agent may still connect. The log
  records which nodes have had an agent, so a restarted node still knows them, as long as those log entries are
  retained.
* The cluster has had no event since this process started. The agents of the next batch may still be starting.

A cluster can lose its leader for good, for example if the other pods are evicted. It then cannot commit the end of a
session. A node whose own agents have left therefore exits after one minute without a leader (ten minutes in the two
cases above).
"""

from __future__ import annotations

import math

LEADERLESS_S = 60.0
FIRST_AGENT_S = 600.0


class ExitWhenIdle:
    def __init__(self, after_ms: int) -> None:
        self._after_s = after_ms / 1000
        self._idle_since_s = self._useless_since_s = math.inf

    def due(self, now_s: float, *, idle: bool, awaited: bool, useless: bool) -> bool:
        """Return True if the sidecar should exit now. The caller polls this once the cluster has had an agent.

        * ``idle``: the cluster has no session, as far as this node knows.
        * ``awaited``: more agents may still be starting (the two cases in the module docstring).
        * ``useless``: there is no leader, and this node's agents have all left.
        """
        self._idle_since_s = _since(self._idle_since_s, now_s, idle)
        self._useless_since_s = _since(self._useless_since_s, now_s, useless)
        shortest_wait_s = FIRST_AGENT_S if awaited else 0.0
        idle_until_s = self._idle_since_s + max(self._after_s, shortest_wait_s)
        leaderless_until_s = self._useless_since_s + max(LEADERLESS_S, shortest_wait_s)
        return now_s >= min(idle_until_s, leaderless_until_s)


def _since(since_s: float, now_s: float, holds: bool) -> float:
    """Return since when a condition has been true, or infinity if it is false. ``since_s`` is the last result."""
    return min(since_s, now_s) if holds else math.inf
