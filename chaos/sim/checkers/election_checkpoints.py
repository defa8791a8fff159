"""The checker for what a term leaves behind: the election's checkpoint, and whether the term has expired.

It follows the writes that the log accepts. Those include all acknowledged ones, as the check ``wrong-answer`` ensures.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from chaos.sim import thresholds
from chaos.sim.world.world import World
from sidecar.core.commands import CheckpointLease, CloseSession, Command, ReleaseLease, SetLevel, TermEnd
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.results import Reason, Rejected, Result
from sidecar.core.machine import Machine

_LIMITS = (
    "elections.SMALL_CHECKPOINT_BYTES",
    "election_checkpoints.BYTES_PER_TENANT_MAX",
    "election_checkpoints.BYTES_MAX",
)


class CheckpointChecker:
    def __init__(self, world: World, is_current: Callable[[str, int], bool]) -> None:
        self._world = world
        self._fail = world.checkers.violation
        self._is_current = is_current
        self._latest: dict[tuple[str, str], CheckpointLease] = {}  # by tenant and name
        self._accepted: set[CheckpointLease] = set()
        self._rejected: set[CheckpointLease] = set()
        self._sequences: dict[int, int] = {}  # the highest accepted one, by fencing token
        self._readable: dict[int, list[bytes | None]] = {}  # by fencing token: the state at its grant, and its own
        self._expired: list[Event] = []  # the releases of this entry that a client has reported as expired
        self._has_limits = False

    def on_request(self, host: str, command: Command, result: Result, events: Sequence[Event]) -> None:
        for event in events:
            key = (event.tenant, event.subject)
            if event.kind is Kind.LEASE_GRANTED:
                self._readable[event.token] = [self._latest[key].state if key in self._latest else None]
            elif event.kind is Kind.LEASE_CHANGED and event.cause == "retired" and key in self._latest:
                del self._latest[key]
                self._world.reach("checkpoint retired")
        if isinstance(command, CloseSession | ReleaseLease) and command.expired:
            own = (each for each in events if each.session == command.session)
            self._expired += [each for each in own if each.kind is Kind.LEASE_RELEASED]
        elif isinstance(command, SetLevel) and not isinstance(result, Rejected):
            self._has_limits |= command.level >= Feature.FAMILIES
        elif isinstance(command, CheckpointLease) and isinstance(result, Rejected):
            self._check_rejection(host, command, result.reason)
        elif isinstance(command, CheckpointLease) and command not in self._accepted:  # A repeat changes nothing.
            self._check_write(host, command)

    def _check_write(self, host: str, write: CheckpointLease) -> None:
        if not self._is_current(write.name, write.token):
            self._fail("checkpoint-stale", host, f"{write} is accepted after its term")
        elif write.sequence <= self._sequences.get(write.token, 0):
            self._fail("checkpoint-order", host, f"{write} is accepted after write {self._sequences[write.token]}")
        elif self._has_limits and not self._fits(write):
            self._fail("checkpoint-limit", host, f"{write} is accepted beyond a limit")
        self._accepted.add(write)
        self._latest[write.tenant, write.name] = write
        self._sequences[write.token] = write.sequence
        self._readable[write.token].append(write.state)

    def _check_rejection(self, host: str, write: CheckpointLease, reason: Reason) -> None:
        """Clients take a superseded write for a success, so a later one must be stored."""
        self._world.reach(f"checkpoint rejected: {reason.name}")
        if reason is Reason.CHECKPOINT_SUPERSEDED and write.sequence >= self._sequences.get(write.token, 0):
            self._fail("checkpoint-order", host, f"{write} is superseded, but its holder has stored no later one")
        if reason is Reason.CHECKPOINTS_FULL and write not in self._rejected and self._fits(write):
            self._fail("checkpoint-limit", host, f"{write} is rejected, although it fits")
        self._rejected.add(write)  # A repeat gets the same answer, even if it would fit by then.

    def _fits(self, write: CheckpointLease) -> bool:
        small, tenant_max, cluster_max = (thresholds.read(f"coordination.{name}") or 0 for name in _LIMITS)
        key = (write.tenant, write.name)
        if len(write.state) <= max(small, len(self._latest[key].state) if key in self._latest else 0):
            return True
        large = [each for each in (self._latest | {key: write}).values() if len(each.state) > small]
        in_tenant = sum(len(each.state) for each in large if each.tenant == write.tenant)
        return in_tenant <= tenant_max and sum(len(each.state) for each in large) <= cluster_max

    def on_delivery(self, host: str, lease: str, token: int, state: bytes | None) -> None:
        """Check the checkpoint in the response to an acquire. ``state`` is None if it has none."""
        readable = self._readable.get(token, [None])
        if state not in readable:
            self._fail("checkpoint-read", host, f"token {token} of {lease} reads {state!r}, and not {readable[0]!r}")
        elif state is not None:
            self._world.reach("checkpoint delivered")

    def compare(self, host: str, machine: Machine) -> None:
        """Check the state after an entry."""
        for key, write in self._latest.items():
            row = machine.election(*key)
            if row is None or row.checkpoint is None:
                self._fail("checkpoint-lost", host, f"{write} is gone, but nobody has retired the election")
            elif row.checkpoint.state != write.state:
                self._fail("checkpoint-order", host, f"{row.checkpoint} has replaced {write}")
        for event in self._expired:
            row = machine.election(event.tenant, event.subject)
            end = next((each.end for each in row.terms if each.token == event.token), None) if row else None
            if end is TermEnd.SESSION_EXPIRED:
                self._world.reach("term reported as expired")
            elif end not in (None, TermEnd.SWITCHED_OFF):
                self._fail("wrong-term-end", host, f"the expired token {event.token} ends with {end!r}")
        self._expired.clear()
