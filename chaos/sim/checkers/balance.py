"""The checker for the balance of families. It derives every term from the applied log, and judges each offer.

An *offer* is a request to step down that no operator has made.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from chaos.sim import thresholds
from chaos.sim.checkers.leases import Applied
from chaos.sim.world.world import World
from sidecar.core import commands as c
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine

_ENDS = (Kind.LEASE_RELEASED, Kind.LEASE_EXPIRED, Kind.LEASE_TRANSFERRED)


@dataclass
class Hold:
    session: str
    token: int
    since_ms: int
    is_pinned: bool
    is_asked: bool = False
    ordered_to: str = ""  # the target of an operator's graceful transfer
    offered_to: str = ""  # the target of an offer, if it is known


def read_threshold(name: str) -> int:
    value = thresholds.read(f"coordination.{name}")
    assert value is not None
    return value


def is_beyond_tolerance(more: int, fewer: int) -> bool:
    return more > fewer + 2 and 10 * more > 11 * fewer


class BalanceChecker:
    def __init__(self, world: World) -> None:
        self._world = world
        self._fail = world.checkers.violation
        self.holds: dict[str, Hold] = {}  # by the election's name
        self.running: dict[int, str] = {}  # the replica whose function runs, by fencing token
        self.taken: set[int] = set()  # the fencing tokens that an operator took from their holders
        self.changes = 0  # the number of grants and offers
        # While this is set, these sessions are healthy standbys of every election that they do not lead.
        self.heirs: Collection[str] = ()
        self._priorities: dict[tuple[str, str], int] = {}  # by election and session
        self._opened_ms: dict[str, int] = {}  # of the live sessions
        self._switched_off_until_ms: dict[str, int] = {}

    def count_shares(self, name: str) -> Counter[str]:
        """Return how many elections each session leads in the family of this one."""
        return Counter(hold.session for hold in self._list_family(name))

    def _list_family(self, name: str) -> list[Hold]:
        prefix = name[: name.find(":") + 1]
        return [hold for other, hold in self.holds.items() if prefix and other.startswith(prefix)]

    def list_misplaced(self, sessions: Collection[str]) -> Iterator[str]:
        """Yield the elections that are moving, or should move, if these sessions are candidates for all of them."""
        for name, hold in self.holds.items():
            shares = self.count_shares(name)
            is_free = not hold.is_pinned and shares.total() >= read_threshold("families.FAMILY_MIN")
            willing = [each for each in sessions if self._priorities.get((name, each), 0) >= 0]
            is_surplus = any(is_beyond_tolerance(shares[hold.session], shares[each]) for each in willing)
            if hold.is_asked or (is_free and is_surplus):
                yield name

    def on_apply(self, host: str, index: int, batch: list[Applied], machine: Machine) -> None:
        for stamp, request, result, events in batch:
            command = None if isinstance(result, Rejected) else request.command
            if isinstance(command, c.AcquireLease):
                self._priorities[command.name, command.session] = command.priority
            self._follow(host, command, list(events), machine)
            if isinstance(command, c.SetSwitch):
                self._switched_off_until_ms[command.job] = stamp.cluster_ms + command.expires_after_ms

    def _follow(self, host: str, command: c.Command | None, events: list[Event], machine: Machine) -> None:
        ended = {each.session for each in events if each.kind in (Kind.SESSION_CLOSED, Kind.SESSION_EXPIRED)}
        ordered: dict[str, str] = {}  # the operator's target, for each election whose hold has just ended
        for event in events:
            name = event.subject
            if event.kind is Kind.SESSION_OPENED:
                self._opened_ms[event.session] = event.cluster_ms
            elif event.kind in _ENDS:
                ordered[name] = self._on_end(host, event, command, has_session_ended=event.session in ended)
            elif event.kind is Kind.LEASE_GRANTED:
                self._on_grant(host, event, is_ordered=ordered.pop(name, "") == event.session)
            elif event.kind is Kind.LEASE_CHANGED and event.cause == "step_down":
                if event.actor and isinstance(command, c.TransferLease):
                    self.holds[name].ordered_to = command.to_session
                else:
                    self._check_offer(host, event, machine)
                self.holds[name].is_asked = True
            elif event.kind is Kind.LEASE_CHANGED and event.cause == "transfer_failed":
                self._world.reach("transfer dropped" if self.holds[name].ordered_to else "offer dropped")
                self.holds[name].is_asked = False
                self.holds[name].ordered_to = ""

    def _on_end(self, host: str, event: Event, command: c.Command | None, *, has_session_ended: bool) -> str:
        """Check that a hold has a reason to end. Return the successor that an operator has chosen, if any."""
        hold = self.holds.pop(event.subject)
        if hold.is_asked and not hold.ordered_to:
            self._world.reach(f"offer ended: {event.cause}")
        if event.kind is Kind.LEASE_TRANSFERRED:
            is_ordered_now = isinstance(command, c.TransferLease) and command.token == hold.token
            if isinstance(command, c.TransferLease) and is_ordered_now:
                hold.ordered_to = command.to_session
            is_justified = bool(hold.ordered_to)
            if is_justified:
                self.taken.add(hold.token)
        else:
            is_own = isinstance(command, c.ReleaseLease | c.CancelWait | c.AcquireLease)
            is_own = is_own and getattr(command, "session", "") == hold.session
            is_justified = has_session_ended or (is_own and hold.token not in self.running)
        if not is_justified:
            text = f"{event.subject} (token {hold.token}) is taken from {hold.session}: {event.kind.name} {event.cause}"
            self._fail("lease-forced", host, text)
        return hold.ordered_to

    def _on_grant(self, host: str, event: Event, *, is_ordered: bool) -> None:
        name = event.subject
        if name in self.holds:
            self._fail("two-holders", host, f"{name} goes to {event.session}, and is held: {self.holds[name]}")
        if self.heirs and ":" in name:
            shares = self.count_shares(name)
            ranks = {each: (-self._priorities.get((name, each), 0), shares[each]) for each in self.heirs}
            self._world.reach("vacancy judged")
            if ranks.get(event.session) != min(ranks.values()):
                self._fail("wrong-heir", host, f"{name} goes to {event.session}, but the standbys rank as {ranks}")
        is_pinned = (is_ordered and event.cause == "transfer") or self._priorities.get((name, event.session), 0) > 0
        self.holds[name] = Hold(event.session, event.token, event.cluster_ms, is_pinned)
        self.changes += 1

    def _check_offer(self, host: str, event: Event, machine: Machine) -> None:
        name = event.subject
        hold = self.holds[name]
        family = self._list_family(name)
        self.changes += 1
        self._world.reach("offer after the faults" if self._world.calm else "offer during the faults")
        if any(each.is_asked for each in family):
            self._world.reach("offer beside another")
        if len(family) < read_threshold("families.FAMILY_MIN"):
            self._fail("lone-leader-moved", host, f"{name} must step down, in a family with {len(family)} leaders")
        if hold.is_pinned:
            self._fail("pinned-moved", host, f"{name} must step down, although a transfer or a priority chose it")
        settled_ms = event.cluster_ms - read_threshold("election_balance.SETTLED_MS")
        objections = {
            "its term is new": hold.since_ms > settled_ms,
            "enough of its family are moving": sum(each.is_asked for each in family) >= max(len(family) * 4 // 100, 1),
            "it is switched off": event.cluster_ms < self._switched_off_until_ms.get(name, 0),
        }
        destinations = [each.ordered_to or each.offered_to if each.is_asked else each.session for each in family]
        target = hold.offered_to = _find_target(machine, event)
        if target and all(destinations):
            shares = Counter(destinations)
            doubled = max(2 * self.count_shares(name)[target], 1)
            objections |= {
                f"the session of {target} is new": self._opened_ms[target] > settled_ms,
                f"the share of {target} would more than double": shares[target] >= doubled,
                f"{target} has a negative priority": self._priorities[name, target] < 0,
                f"{target} leads enough: {shares}": not is_beyond_tolerance(shares[hold.session], shares[target]),
            }
        for objection, applies in objections.items():
            if applies:
                self._fail("needless-move", host, f"{name} must step down on {hold.session}, but {objection}")


def _find_target(machine: Machine, offer: Event) -> str:
    """Return the target, which no event names. Return "" if the same entry has ended or replaced the offer."""
    lease = machine.lease(offer.tenant, offer.subject)
    transfers = [each.transfer for each in lease.holders if each.token == offer.token] if lease else []
    return next((each.to_session for each in transfers if each and not each.actor), "")
