"""Tells the state which nodes the leader does not hear of, so that their sessions are given no work.

Only the node beside an agent can end its session early. When a machine is lost, agent and node go together, and the
session lives on until its ttl has passed. Without this duty, runs would go to an agent that cannot get them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from sidecar.consensus.ports import Clock
from sidecar.core.commands import TTL_MAX_MS, SetNodesAway
from sidecar.proposer import Outcome, Proposer

LOOK_S = 0.25
# Ten heartbeats. A node that restarts is away for longer, and its agents are not connected meanwhile either.
AWAY_MS = 1_000
PROPOSE_TIMEOUT_MS = 2_000


class Peers(Protocol):
    @property
    def peers(self) -> Mapping[str, tuple[bool, int, int]]: ...


class PresenceNode(Protocol):
    def is_leader(self) -> bool: ...
    def status(self) -> Peers: ...


class Presence:
    """One node's. All methods are called from the node's thread."""

    def __init__(self, proposer: Proposer, node: PresenceNode, clock: Clock) -> None:
        self._proposer, self._node, self._clock = proposer, node, clock
        self._leads_since_s: float | None = None
        self._proposed = False
        self._member_s: dict[str, float] = {}  # when each peer was last seen to be a member
        self._schedule: Callable[[float], None] = lambda when_s: None

    def attach(self, schedule: Callable[[float], None]) -> None:
        self._schedule = schedule
        self._schedule(self._clock.monotonic_s())

    def poll(self) -> None:
        now_s = self._clock.monotonic_s()
        self._schedule(now_s + LOOK_S)
        # The sessions of a removed node live on for their ttl.
        lately = {peer: at_s for peer, at_s in self._member_s.items() if at_s > now_s - TTL_MAX_MS / 1000}
        members = self._node.status().peers
        self._member_s = lately | dict.fromkeys(members, now_s)
        if not self._node.is_leader():
            self._leads_since_s = None
            return
        if self._leads_since_s is None:
            self._leads_since_s = now_s
        # A new leader has not heard of anybody yet.
        if self._proposed or now_s < self._leads_since_s + AWAY_MS / 1000:
            return
        away = self._away(members)
        if self._proposer.machine.level >= SetNodesAway.LEVEL and away != self._proposer.machine.nodes_away:
            self._propose(away)

    def _away(self, members: Mapping[str, tuple[bool, int, int]]) -> tuple[str, ...]:
        """Peers by name, that were removed, are not connected, or have not answered for a while."""
        peers = sorted({**dict.fromkeys(self._member_s, (False, 0, -1)), **members}.items())
        return tuple(peer for peer, (connected, _, ms) in peers if not connected or not 0 <= ms <= AWAY_MS)

    def _propose(self, away: tuple[str, ...]) -> None:
        def done(outcome: Outcome) -> None:
            self._proposed = False

        self._proposed = True
        self._proposer.submit(SetNodesAway(nodes=away), done, timeout_ms=PROPOSE_TIMEOUT_MS)
