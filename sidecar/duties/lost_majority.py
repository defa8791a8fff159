"""Recognises a cluster that can never elect a leader, because too many voters have lost their data.

A node with an empty or outdated store votes only after a leader has admitted it (consensus/bootstrap.py). If the other
voters are no majority, that leader never comes. The diagnosis rests on the nodes' health reports:

1. Only a node that has entries from a leader decides. Without such entries, the cluster may be on its first start.
2. It does not decide if a peer is ready or knows a later membership, because it may then count the wrong voters.
3. Only connected voters count as lost, and only if they say so again after the first suspicion.
4. The other nodes repeat the diagnosis. An empty node cannot count by itself: its settings may not name all voters.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from sidecar.duties.vitals import PeerReport, Status, Vitals


class Roster(Protocol):
    @property
    def index(self) -> int: ...
    @property
    def voters(self) -> tuple[str, ...]: ...


class Node(Protocol):
    def status(self) -> Status: ...
    def latest_roster(self) -> Roster: ...
    def is_connected(self, peer: str) -> bool: ...
    def awaits_admission(self) -> bool: ...
    def has_had_leader(self) -> bool: ...


class LostMajority:
    def __init__(self, node_id: str, node: Node, reports: Mapping[str, PeerReport]) -> None:
        self._node_id = node_id
        self._node = node
        self._reports = reports
        self._suspects: dict[str, PeerReport | None] = {}  # each suspect's report at the first suspicion
        self._lost: tuple[str, ...] = ()

    def diagnose(self) -> tuple[str, ...]:
        """Return the voters that have lost their data if no majority remains. Call this for each health report."""
        suspects = self._find_suspects()
        own = self._node_id
        # Keep the report that first raised each suspicion, because only a later one confirms it (rule 3).
        self._suspects = {name: self._suspects.get(name, self._reports.get(name)) for name in suspects}

        def has_reported_again(name: str) -> bool:
            return self._reports[name] is not self._suspects[name]

        confirmed = [name for name in suspects if name == own or has_reported_again(name)]
        self._lost = self._if_blocking(confirmed)
        return self._lost

    def describe(self) -> str:
        """Return the diagnosis of this node or of a peer, with the remedy. Return "" if there is none."""
        has_diagnosis = self._lost or any(report.vitals.lost_voters for report in self._reports.values())
        if not has_diagnosis:
            return ""
        # Nodes may know of different numbers of lost voters. Show the most complete list.
        of_peers = [vitals.lost_voters for vitals in self._connected_peers().values()]
        lost = max([self._lost, *of_peers], key=len)
        if not lost or self._node.status().leader:
            return ""
        return (
            f"the cluster cannot recover by itself: the data of {', '.join(lost)} is gone or outdated, and the other "
            "voters are no majority. What to do: restart them on their newest data directories, or else follow "
            "docs/operate/runbook-sidecars.md, 'A majority is lost for good'"
        )

    def _connected_peers(self) -> dict[str, Vitals]:
        return {peer: report.vitals for peer, report in self._reports.items() if self._node.is_connected(peer)}

    def _find_suspects(self) -> tuple[str, ...]:
        """Return the voters that await admission, if no majority remains and this node may decide (rules 1 and 2)."""
        node = self._node
        peers = self._connected_peers()
        roster = node.latest_roster()
        if not node.has_had_leader():
            return ()
        for vitals in peers.values():
            is_ready = not vitals.not_ready
            if is_ready or vitals.roster_index > roster.index:
                return ()
        waits = {peer: vitals.awaits_admission for peer, vitals in peers.items()}
        waits[self._node_id] = node.awaits_admission()
        return self._if_blocking([name for name in sorted(roster.voters) if waits.get(name)])

    def _if_blocking(self, voters: list[str]) -> tuple[str, ...]:
        """Return ``voters`` if there is no majority without them."""
        return tuple(voters) if 2 * len(voters) >= len(self._node.latest_roster().voters) else ()
