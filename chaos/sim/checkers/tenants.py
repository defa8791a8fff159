"""The checker for isolation between tenants: round-robin fairness, quotas and the scope of switches."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from chaos.sim.checkers.repeats import Repeats
from chaos.sim.world.invariants import Checkers
from sidecar.core.commands import Command, RenewSessions, Request, SetQuotas, SetSwitch, SettleDue, Tick
from sidecar.core.coordination.switches import WORDS
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Rejected, Result

# Events that change a tenant's quota usage, each with the resource and the amount.
COUNTED = {
    Kind.SESSION_OPENED: ("sessions", 1),
    Kind.SESSION_EXPIRED: ("sessions", -1),
    Kind.SESSION_CLOSED: ("sessions", -1),
    Kind.JOB_DELETED: ("jobs", -1),
}
# These commands do not unblock waiting runs by themselves, so the fairness check considers only their events.
_CHANGING_NOTHING = (Tick, SettleDue, RenewSessions)


class TenantChecker:
    def __init__(self, checkers: Checkers) -> None:
        self._checkers = checkers
        # One entry per started run: its tenant, and the position in this list of that tenant's previous start.
        self._starts: list[tuple[str, int]] = []
        self._last_start: dict[str, int] = {}
        self._last_change: dict[str, int] = {}
        self._quotas: dict[str, dict[str, int]] = {}
        self._repeats = Repeats()
        self._used: dict[tuple[str, str], int] = {}
        self._scopes: dict[str, tuple[str, str]] = {}  # switch id -> (tenant, job), including ended switches

    def on_apply(
        self,
        host: str,
        request: Request[Command],
        result: Result,
        events: Sequence[Event],
        prompt: Callable[[Event], bool],
    ) -> None:
        """Check an applied request.

        ``prompt(event)`` returns True if nothing but the round-robin between tenants could have
        delayed that event's run.
        """
        command = request.command
        if (
            isinstance(command, SetQuotas)
            and not isinstance(result, Rejected)
            and not self._repeats.record(request.key)
        ):
            self._quotas[command.tenant] = dict(command.most)
        for event in events:
            if event.kind is Kind.SWITCH_SET and isinstance(command, SetSwitch):
                self._scopes[event.subject] = (command.tenant, command.job)
            elif event.kind is Kind.OCCURRENCE_ENDED:
                self._check_switch_scope(host, event)
            self._count(host, event)
        if not isinstance(command, _CHANGING_NOTHING):
            self.note_change(getattr(command, "tenant", ""))
        for event in events:
            if event.kind is Kind.RUN_ASSIGNED:
                self._on_run_started(host, event.tenant, check_fairness=prompt(event))
            else:
                self.note_change(event.tenant)

    # ---- fairness ------------------------------------------------------------------------------------------------

    def note_change(self, tenant: str) -> None:
        """Record a change that may have unblocked the tenant's runs. An empty name means all tenants."""
        if tenant:
            self._last_change[tenant] = len(self._starts)
        else:
            self._last_change = dict.fromkeys(self._last_change, len(self._starts))

    def _on_run_started(self, host: str, tenant: str, *, check_fairness: bool) -> None:
        """Record the start of a run, and check that its tenant was not passed over in the round-robin.

        The run must have been ready since the last change that could have unblocked it. So examine every run that
        another tenant started after that change. Such a start was fair only if the other tenant had gone longer without
        a start.
        """
        mine = self._last_start.get(tenant, 0)
        for other, before in self._starts[self._last_change.get(tenant, 0) :]:
            if check_fairness and other != tenant:
                self._checkers.world.reach("a tenant waited in the rotation")
                if before > mine:
                    self._checkers.violation("rotation", host, f"{other} started a run while {tenant} was next")
        self._starts.append((tenant, mine))
        self._last_start[tenant] = len(self._starts)

    def _count(self, host: str, event: Event) -> None:
        created = event.kind is Kind.JOB_APPLIED and event.cause == "created"
        kind, change = ("jobs", 1) if created else COUNTED.get(event.kind, ("", 0))
        if not kind:
            return
        used = self._used[event.tenant, kind] = self._used.get((event.tenant, kind), 0) + change
        quota = self._quotas.get(event.tenant, {}).get(kind)
        if change > 0 and quota is not None and used > quota:
            self._checkers.violation("share", host, f"{event.tenant} has {used} {kind}, its share is {quota}")

    def _check_switch_scope(self, host: str, event: Event) -> None:
        """Check that a switch ends only occurrences within its scope."""
        mode, _, switch = event.reason.partition(" ")
        if mode not in WORDS.values() or switch not in self._scopes:
            return
        tenant, job = self._scopes[switch]
        if tenant not in ("", event.tenant) or job not in ("", event.subject):
            text = f"{event.reason} of {tenant}/{job} ends {event.subject} of {event.tenant}"
            self._checkers.violation("anothers-switch", host, text)
