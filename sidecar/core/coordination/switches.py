"""Switches (pause, drain and kill), and the kill epoch.

Rules
  * Each scope (the fleet, a tenant or a job) has at most one active switch. A new switch replaces a weaker or equal
    one. The strongest switch over a job applies, and the widest scope wins a tie.
  * A switch skips recurring occurrences instead of delaying them, so clearing it replays nothing. Accepted work (such
    as a trigger; see occurrences.py) and occurrences between two attempts wait for the end of a pause or a drain. A
    recurring due time that falls within a switch's lifetime is skipped, even if the leader processes it after the
    switch was cleared.
  * A pause blocks all starts, even if a wider scope is draining. A drain lets retries continue. A kill interrupts runs
    and cancels retries.
  * The *kill epoch* is a counter that every kill increments. The new epoch becomes the *floor* of the kill's scope,
    which is the lowest epoch that is still valid there. A fencing token from an epoch below the floor is stale forever.
    Its holder keeps the lease's slot, but can use the token only to release that slot. Acquiring the lease again issues
    a new token.
  * During a kill, clients can still release leases, renew sessions, and fail or complete unfenced work.
  * To clear or replace a switch, a caller needs at least the role that set it. To end another caller's switch, a caller
    also needs at least the operator role. A switch that was set without a role counts as an operator's.
  * To override pauses with a trigger, a caller needs the right to end each of them.
  * Switches that agents set do not count against an operator's capacity, so agents cannot prevent a kill.
  * The switches of jobs never keep a whole tenant or the fleet from being stopped.
  * The latest ended switches are kept. The tenant that has the most loses its oldest one first.

Terms
  * A scope is a (tenant, job) pair. Job "" means the whole tenant, and tenant "" the fleet.
  * With ``of_lease``, a switch's ``job`` is the name of a lease.
  * ``by`` is the authenticated author of the request, or None if the request is not audited.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Annotated, Protocol

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.commands import ClearSwitch, SetSwitch, SwitchMode
from sidecar.core.coordination.requests import Requests
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.identity import CLUSTER_ACTOR, Author, Role, describe_author
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, unindex
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Reason, Rejected, SwitchIsSet, reject
from sidecar.core.kernel.snapshot import Saved, Table, Value

# The number of ended switches to keep, across all scopes.
ENDED_MAX = 200

WORDS = {SwitchMode.PAUSE: "paused", SwitchMode.DRAIN: "draining", SwitchMode.KILL: "killed"}


class Switch(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """An active or ended switch. Its id is ``k`` followed by the revision that set it.

    ``job`` is empty for a tenant switch. ``tenant`` and ``job`` are both empty for a fleet switch.
    """

    switch: str
    tenant: str
    job: str
    mode: SwitchMode
    actor: str
    reason: str
    set_ms: int
    set_wall_ms: int
    expires_ms: int = 0  # cluster time; 0 if the switch stays active until it is cleared
    kill_epoch: int = 0  # for a kill, the value to which it raised the kill counter; otherwise 0
    runs_at_set: int = 0
    # Statistics on the runs that this switch interrupted: how many have ended, how many ended without acknowledging the
    # interrupt, and the longest time that a run took to end.
    runs_ended: int = 0
    runs_unacknowledged: int = 0
    effect_ms: int = 0
    suppressed: int = 0
    ended_ms: int = 0  # 0 while the switch is active
    ended_wall_ms: int = 0
    end_cause: str = ""  # cleared, expired or replaced
    end_actor: str = ""
    end_reason: str = ""
    # The authenticated identity and role of the caller that set the switch. ``actor``, by contrast, is unverified.
    identity: Annotated[str, Since(Feature.ACCESS_CONTROL)] = ""
    role: Annotated[Role, Since(Feature.ACCESS_CONTROL)] = Role.NOBODY
    # The number of waiting occurrences that a kill ended when it was set.
    cancelled: Annotated[int, Since(Feature.ACCEPTED_WORK)] = 0
    end_identity: Annotated[str, Since(Feature.AUTHORS)] = ""  # authenticated, unlike ``end_actor``
    # ``job`` names a lease, because no job had that name when the switch was set.
    of_lease: Annotated[bool, Since(Feature.LEASE_SWITCHES)] = False
    # A restore has set or kept this switch, or the one that it has replaced.
    of_restore: Annotated[bool, Since(Feature.RESTORE_REVIEW)] = False

    def describe_setter(self, level: int) -> str:
        """Name the switch's author in a rejection."""
        if self.identity and level >= Feature.AUTHORS:
            return describe_author(self.identity, self.actor)
        return self.actor

    def may_be_ended_by(self, identity: str, role: Role) -> bool:
        """Return whether a caller may clear or replace this switch."""
        is_own = role is self.role and identity == self.identity
        # Ending another caller's switch needs the role that set it, and at least that of an operator.
        return is_own or role >= max(self.role, Role.OPERATOR)

    def is_overridden(self, despite_pause: bool) -> bool:
        """Return whether a trigger may pass this switch. No trigger passes a drain or a kill."""
        return despite_pause and self.mode is SwitchMode.PAUSE

    @property
    def is_automatic(self) -> bool:
        """True if the cluster has paused a job after its failures. The reason then quotes the last error."""
        return bool(self.job) and self.actor == CLUSTER_ACTOR and self.role is not Role.AGENT

    @property
    def scope(self) -> str:
        if self.job:
            return "job"
        return "tenant" if self.tenant else "fleet"


FLEET = ("", "")


SWITCHES = Table(8, list[Switch])
KILL_EPOCH = Value(4, int, 0)
FLOORS = Value[list[tuple[str, int]]](5, list[tuple[str, int]], [])


class SwitchCallbacks(Protocol):
    """The calls that ``Switches`` makes to parts that are constructed after it. See wiring.py."""

    @abstractmethod
    def on_switch_ended(self, row: Switch) -> None:
        """Resume the work that an ended switch was blocking."""


class Switches(Part):
    """The table of active and recently ended switches.

    This class does not act on occurrences or runs. ``set``, ``clear`` and ``expire`` return what changed, and the
    machine applies the consequences.
    """

    def __init__(self, context: Context, callbacks: SwitchCallbacks) -> None:
        super().__init__(context)
        self._callbacks = callbacks
        self._sessions = context.part(Sessions)
        self._deadlines = context.agenda.kind(
            Rank.SWITCH, self._due_ms, lambda switch: self._callbacks.on_switch_ended(self.expire(switch))
        )
        # The kill epoch is a counter that every kill increments. A fencing token is stale if it was issued in an epoch
        # before the last kill of its tenant or of the fleet.
        self.kill_epoch = context.stored.value(KILL_EPOCH)
        # For each tenant, the epoch of its last kill, called its floor. Tenant "" holds the last kill of the fleet.
        floors = context.stored.value(FLOORS)
        self.floors = dict(floors)
        # Switches by id. A switch is inserted when it is set, and moves to the end of the table when it ends.
        self.table = {row.switch: row for row in context.stored.rows(SWITCHES)}
        # The remaining attributes are derived from the table. ``_active`` holds the ids of active switches by tenant
        # and job. Job "" stands for the whole tenant, and tenant "" for the fleet. ``_ended`` lists switches in the
        # order in which they ended. ``_kills`` maps each kill epoch to its switch id.
        self._active: dict[str, dict[str, str]] = {}
        self._usage = context.part(Tenants).usage["switches"]
        self._ended: dict[str, None] = {}
        self._numbers = sorted(map(_number, self.table))
        self._kills: dict[int, str] = {}
        for row in self.table.values():
            if row.kill_epoch:
                self._kills[row.kill_epoch] = row.switch
            if row.ended_ms:
                self._ended[row.switch] = None
            else:
                self._activate(row)

    def collect_state(self) -> Saved:
        return {SWITCHES: list(self.table.values()), KILL_EPOCH: self.kill_epoch, FLOORS: list(self.floors.items())}

    # ---- commands ------------------------------------------------------------------------------------------------

    def set(self, command: SetSwitch, runs_at_set: int, *, of_lease: bool = False) -> SwitchIsSet | Rejected:
        """Set a switch. ``runs_at_set`` is the number of active runs in its scope; the caller must interrupt them."""
        context = self._context
        before = self.of_scope(command.tenant, command.job)
        refusal = self.check_set(command, context.by)
        if refusal is not None:
            return refusal

        if before is not None:
            self._end(before, "replaced", command.actor, command.reason)
            # The switch keeps covering the lease, even if a job has got the same name since.
            of_lease = of_lease or before.of_lease
        kill = command.mode is SwitchMode.KILL
        if kill:
            self._raise_epoch(command)

        row = Switch(
            switch=f"k{context.revision + 1}",
            tenant=command.tenant,
            job=command.job,
            mode=command.mode,
            actor=command.actor,
            reason=command.reason,
            set_ms=context.now_ms,
            set_wall_ms=context.stamp.wall_ms,
            expires_ms=context.now_ms + command.expires_after_ms if command.expires_after_ms else 0,
            kill_epoch=self.kill_epoch if kill else 0,
            runs_at_set=runs_at_set,
            identity=context.by.identity if context.by else "",
            role=context.by.sets_as if context.by else Role.NOBODY,
            of_lease=of_lease,
            of_restore=before is not None and before.of_restore,
        )
        self.table[row.switch] = row
        self._numbers.append(_number(row.switch))
        if kill:
            self._kills[row.kill_epoch] = row.switch
        self._activate(row)
        revision = self._emit_set(row, row.actor, row.reason)
        return SwitchIsSet(switch=row.switch, replaced="" if before is None else before.switch, revision=revision)

    def check_set(self, command: SetSwitch, by: Author | None) -> Rejected | None:
        """Return a rejection if a new switch does not fit, or may not replace the active one of its scope."""
        before = self.of_scope(command.tenant, command.job)
        if before is None:
            return self._check_capacity(command, by)
        return _check_strength(before, command) or self._check_role(before, by)

    def explain(self, command: SetSwitch) -> SwitchIsSet | Rejected:
        """Replace the reason of an active switch, so that an operator can stop something first and explain later."""
        row = self.find_changeable(command.tenant, command.reason_for, self._context.by)
        if isinstance(row, Rejected):
            return row
        self.table[row.switch] = replace(row, reason=command.reason)
        return SwitchIsSet(switch=row.switch, replaced="", revision=self._emit_set(row, command.actor, command.reason))

    def _emit_set(self, row: Switch, actor: str, reason: str) -> int:
        cause = row.mode.name.lower()
        count = row.runs_at_set
        return self._context.emit(
            Kind.SWITCH_SET, row.tenant, row.switch, cause=cause, actor=actor, reason=reason, count=count
        )

    def clear(self, command: ClearSwitch) -> Switch | Rejected:
        """Clear an active switch, and return its final row."""
        row = self.find_changeable(command.tenant, command.switch, self._context.by)
        return row if isinstance(row, Rejected) else self._end(row, "cleared", command.actor, command.reason)

    def on_jobs_erased(self, jobs: Collection[Key]) -> None:
        """Blank the errors in automatic pauses. Clear those and agents' switches, which would block a new job."""
        blanked = {}
        for row in [each for each in self.table.values() if (each.tenant, each.job) in jobs and not each.of_lease]:
            if row.is_automatic and row.role is Role.NOBODY:  # An operator can state any actor.
                self.table[row.switch] = blanked[row.tenant, row.switch] = replace(row, reason="")
            elif row.role is not Role.AGENT:
                continue
            if not row.ended_ms:
                self._end(self.table[row.switch], "cleared", CLUSTER_ACTOR, "its job was erased")
        if blanked:
            self._context.history.blank_reasons((Kind.SWITCH_SET,), blanked)
            answers = {row.switch: switched_off(row, self._context.level) for row in blanked.values()}
            self._context.part(Requests).reword_switched_off(answers)

    def make_way_for_restore(self) -> bool:
        """Prepare to pause the fleet after a restore from a backup, and return whether the pause is needed.

        An active drain of the fleet ends. An active kill stays, but no longer expires, and only an
        operator can clear it.
        """
        row = self.of_scope(*FLEET)
        if row is not None and row.mode is SwitchMode.KILL:
            self._deadlines.disarm(row.switch)
            self.table[row.switch] = replace(row, expires_ms=0, role=max(row.role, Role.OPERATOR))
            return False
        if row is not None and row.mode is SwitchMode.DRAIN:
            # A drain lets retries run, and the weaker pause could not replace it.
            self._end(row, "replaced")
        return True

    def require_review(self) -> None:
        if row := self.of_scope(*FLEET):
            self.table[row.switch] = replace(row, of_restore=self._context.has(Feature.RESTORE_REVIEW))

    def awaits_review(self, tenant: str) -> Switch | None:
        """Return the active switch of a restore, which covers every tenant until an operator resumes the fleet."""
        row = self.of_scope(*FLEET)
        return row if row is not None and row.of_restore else None

    def find_changeable(self, tenant: str, switch: str, by: Author | None) -> Switch | Rejected:
        """Return the switch if it is active and ``by`` may change or clear it, or else a rejection."""
        row = self.find(tenant, switch)
        if row is None:
            message = f"no switch {switch} is known here: it never was, or ended long ago"
            return reject(Reason.SWITCH_NOT_FOUND, message)
        if row.ended_ms:
            return self._stale_refusal(row)
        if refusal := self._check_role(row, by):
            return refusal
        return row

    def _stale_refusal(self, row: Switch) -> Rejected:
        active = self.of_scope(row.tenant, row.job)
        active_id = "" if active is None else active.switch
        message = f"switch {row.switch} has ended ({row.end_cause}); {active_id or 'none of its scope'} is in force now"
        return reject(Reason.SWITCH_STALE, message, current_switch_id=active_id, end_cause=row.end_cause)

    def _check_role(self, row: Switch, by: Author | None) -> Rejected | None:
        if by is None or row.may_be_ended_by(by.identity, by.role):
            return None
        needed = max(row.role, Role.OPERATOR).name.lower()
        role = by.role.name.lower()
        return reject(
            Reason.SWITCH_PROTECTED,
            (
                f"switch {row.switch} of {row.describe_setter(self._context.level)} is in force "
                f"({row.reason}). To end or replace it needs the "
                f"role {needed}, and {by.identity} has {role}"
            ),
            switch_id=row.switch,
            needs=needed,
            role=role,
        )

    # ---- expiry --------------------------------------------------------------------------------------------------

    def _due_ms(self, switch: str) -> int | None:
        row = self.table.get(switch)
        if row is None or row.ended_ms or not row.expires_ms:
            return None
        return row.expires_ms

    def expire(self, switch: str) -> Switch:
        """End a switch whose time has run out, and return its final row."""
        return self._end(self.table[switch], "expired")

    # ---- active switches -----------------------------------------------------------------------------------------

    def of_scope(self, tenant: str, job: str) -> Switch | None:
        switch = self._active.get(tenant, {}).get(job)
        return None if switch is None else self.table[switch]

    def of_lease(self, tenant: str, name: str) -> Switch | None:
        """Return a lease's own switch. The switch of a job does not cover a lease with the same name."""
        row = self.of_scope(tenant, name)
        return row if row is not None and row.of_lease else None

    def effective(self, tenant: str, job: str) -> Switch | None:
        """Return the strongest active switch over a job. The widest scope wins a tie."""
        return self.blocking_switch(tenant, job, retrying=False)

    def group_by_effective(self, jobs: Iterable[Key]) -> list[tuple[Switch | None, list[Key]]]:
        """Group jobs that have the same ``effective`` switch, with one lookup for all that share their tenant's."""
        by_scope: defaultdict[Key, list[Key]] = defaultdict(list)
        for key in jobs:
            tenant, job = key
            has_own_switch = job in self._active.get(tenant, ())
            by_scope[key if has_own_switch else (tenant, "")].append(key)
        return [(self.effective(*scope), keys) for scope, keys in by_scope.items()]

    def blocking_switch(self, tenant: str, job: str, *, retrying: bool) -> Switch | None:
        """Return the strongest switch that blocks a job from starting a run, or None.

        Drains are ignored for a retry, but a pause or kill of any scope still blocks it.
        """
        if not self._active:
            return None
        strongest = None
        # The widest scope comes first, so it wins a tie.
        for row in (self.of_scope(*FLEET), self.of_scope(tenant, ""), self.of_scope(tenant, job)):
            if row is None:
                continue
            if retrying and row.mode is SwitchMode.DRAIN:
                continue
            if strongest is None or row.mode > strongest.mode:
                strongest = row
        return strongest

    def pauses_over(self, tenant: str, job: str) -> list[Switch]:
        """Return the active pauses that cover a job, the widest first."""
        rows = (self.of_scope(*FLEET), self.of_scope(tenant, ""), self.of_scope(tenant, job))
        return [row for row in rows if row is not None and row.mode is SwitchMode.PAUSE]

    def check_override(self, tenant: str, job: str, by: Author, *, for_fleet: bool) -> Rejected | None:
        """Return a rejection unless ``by`` may end every pause over a job. ``for_fleet``: its role is fleet-wide."""
        for row in self.pauses_over(tenant, job):
            # A pause of the fleet has no tenant, and only a fleet-wide role reaches it.
            is_within_reach = bool(row.tenant) or for_fleet
            may_end = is_within_reach and row.may_be_ended_by(by.identity, by.role)
            if not may_end:
                return self._override_refusal(row, tenant, job, by, for_fleet=for_fleet)
        return None

    def _override_refusal(self, pause: Switch, tenant: str, job: str, by: Author, *, for_fleet: bool) -> Rejected:
        # Ending another caller's switch needs the role that set it, and at least that of an operator.
        needed = max(pause.role, Role.OPERATOR).name.lower()
        role = by.role.name.lower()
        needed_with_scope = needed if pause.tenant else f"{needed} in all tenants"
        role_with_scope = role if for_fleet else f"{role} in tenant {tenant}"
        message = (
            f"job {job} is paused by switch {pause.switch} of {pause.describe_setter(self._context.level)}. "
            f"Overriding that pause needs the role {needed_with_scope}, "
            f"and {by.identity} has the role {role_with_scope}"
        )
        return reject(Reason.SWITCH_PROTECTED, message, switch_id=pause.switch, needs=needed, role=role)

    def refusal(self, tenant: str, job: str) -> Rejected | None:
        row = self.effective(tenant, job)
        return None if row is None else switched_off(row, self._context.level)

    def check_kill(self, tenant: str, job: str = "") -> Rejected | None:
        """Return a rejection if a kill switch covers the job. Job "" means the whole tenant."""
        row = self.effective(tenant, job)
        if row is None or row.mode is not SwitchMode.KILL:
            return None
        return switched_off(row, self._context.level)

    def floor(self, tenant: str) -> int:
        """Return the kill epoch (the kill counter's value) at the last kill of the tenant or the fleet.

        Fencing tokens from lower epochs are stale.
        """
        return max(self.floors.get("", 0), self.floors.get(tenant, 0))

    def killed_by(self, tenant: str, kill_epoch: int) -> str:
        """Return the id of the kill that invalidated fencing tokens issued in ``kill_epoch``, or "" if none did."""
        return self.killed_at(self.floor(tenant), kill_epoch)

    def killed_at(self, floor: int, kill_epoch: int) -> str:
        """Return the id of the kill of epoch ``floor``, or "" if a fencing token of ``kill_epoch`` is still valid."""
        was_issued_after_kill = kill_epoch >= floor
        if was_issued_after_kill:
            return ""
        # An old kill may have been evicted from the table. Its epoch then stands in for its id.
        return self._kills.get(floor, f"epoch {floor}")

    def concerning(self, tenant: str) -> list[Switch]:
        """Return the active switches of the fleet, of the tenant, and of the tenant's jobs (by name), in that order."""
        fleet = [self.table[switch] for switch in self._active.get("", {}).values()]
        if not tenant:
            return fleet
        jobs = sorted(self._active.get(tenant, {}).items())
        return fleet + [self.table[switch] for _, switch in jobs]

    def ended_since(self, wall_ms: int) -> list[Switch]:
        """Return the switches that ended after a wall time, latest first. This is cheap when there are none."""
        found: list[Switch] = []
        for switch in reversed(self._ended):
            row = self.table[switch]
            if row.ended_wall_ms <= wall_ms:
                break
            found.append(row)
        return found

    # ---- statistics ----------------------------------------------------------------------------------------------

    def count_suppressed(self, switch: str, count: int) -> None:
        """Add ``count`` to the number of occurrences that a switch has suppressed."""
        row = self.table.get(switch)
        if row is not None and count:
            self.table[switch] = replace(row, suppressed=row.suppressed + count)

    def count_cancelled(self, switch: str, count: int) -> None:
        row = self.table[switch]
        self.table[switch] = replace(row, cancelled=row.cancelled + count)

    def run_ended(self, switch: str, *, acknowledged: bool) -> None:
        """Record the end of a run that a switch interrupted. Do nothing if the switch has been evicted since."""
        row = self.table.get(switch)
        if row is not None:
            self.table[switch] = replace(
                row,
                runs_ended=row.runs_ended + 1,
                runs_unacknowledged=row.runs_unacknowledged + (0 if acknowledged else 1),
                effect_ms=max(row.effect_ms, self._context.now_ms - row.set_ms),
            )

    # ---- reads ---------------------------------------------------------------------------------------------------

    def find(self, tenant: str, switch: str) -> Switch | None:
        row = self.table.get(switch)
        return row if row is not None and row.tenant == tenant else None

    def page(self, tenant: str | None, include_ended: bool, after: str, limit: int) -> list[Switch]:
        """Return a page of switches that are older than the switch ``after``, newest first.

        ``tenant`` selects one tenant's switches. "" selects the fleet's switches, and None selects all.
        """
        chosen: list[Switch] = []
        for row in self._older_than(after):
            if len(chosen) >= limit:
                break
            if row.ended_ms and not include_ended:
                continue
            if tenant in (None, row.tenant):
                chosen.append(row)
        return chosen

    def _older_than(self, after: str) -> Iterator[Switch]:
        """Yield the switches that were set before the switch ``after``, newest first. Yield all if it is empty."""
        end = bisect_left(self._numbers, _number(after)) if after else len(self._numbers)
        for index in reversed(range(end)):
            yield self.table[f"k{self._numbers[index]}"]

    # ---- helpers -------------------------------------------------------------------------------------------------

    def _check_capacity(self, command: SetSwitch, by: Author | None) -> Rejected | None:
        """Return a rejection if the tenant has no capacity for another switch. A fleet switch is always allowed."""
        if not command.tenant:
            return None
        refusal = self._usage.refusal(command.tenant)
        if refusal is None:
            return None

        is_operator = by is not None and by.role >= Role.OPERATOR
        # A tenant has only one switch of its own. A quota of 0 still keeps its agents from setting any.
        is_exempt = not command.job and (is_operator or self._usage.most(command.tenant) > 0)
        if is_exempt and self._context.has(Feature.TENANT_STOPS):
            return None
        if is_operator and self._context.has(Feature.TENANT_ISOLATION):
            # The switches of agents do not count against an operator, or they could prevent a kill.
            active = self._active.get(command.tenant, {}).values()
            agent_switch_count = sum(self.table[switch].role is Role.AGENT for switch in active)
            if self._usage.fits(command.tenant, growth=1 - agent_switch_count):
                return None
        return refusal

    def _raise_epoch(self, command: SetSwitch) -> None:
        """Increment the kill epoch. A kill of a tenant or the fleet makes its earlier fencing tokens stale.

        The floor of a single job or lease is in its own row, which ``Machine`` updates.
        """
        self.kill_epoch += 1
        if not command.tenant:
            # A fleet kill makes the fencing tokens of all tenants stale, so the entries for single tenants are no
            # longer needed.
            self.floors = {"": self.kill_epoch}
        elif not command.job:
            self.floors[command.tenant] = self.kill_epoch
            if len(self.floors) > self._context.limits.switches_max:
                self._forget_floors()

    def _forget_floors(self) -> None:
        """Bound the size of ``floors`` by dropping the tenants that have no sessions.

        Their entries are not needed, because only a session can hold a fencing token from before a kill.
        """
        for tenant in list(self.floors):
            if tenant and not self._sessions.count_of(tenant):
                del self.floors[tenant]

    # ---- the table -----------------------------------------------------------------------------------------------

    def _activate(self, row: Switch) -> None:
        self._active.setdefault(row.tenant, {})[row.job] = row.switch
        self._usage.add(row.tenant, 1)
        if row.expires_ms:
            self._deadlines.arm(row.switch, row.expires_ms)

    def _end(self, row: Switch, cause: str, actor: str = "", reason: str = "") -> Switch:
        context = self._context
        # ended_ms is at least 1, because 0 marks an active switch.
        ended = replace(
            row,
            ended_ms=max(1, context.now_ms),
            ended_wall_ms=context.stamp.wall_ms,
            end_cause=cause,
            end_actor=actor,
            end_identity=context.caller_identity if actor else "",
            end_reason=reason,
        )

        self._deadlines.disarm(row.switch)
        unindex(self._active, row.tenant, row.job)
        # Deleting and inserting the row keeps the ended switches in the order in which they ended.
        del self.table[row.switch]
        self._usage.add(row.tenant, -1)
        self.table[row.switch] = ended
        self._ended[row.switch] = None
        if len(self._ended) > ENDED_MAX:
            self._forget(self._ended_to_forget())
        context.emit(Kind.SWITCH_CLEARED, row.tenant, row.switch, cause=cause, actor=actor, reason=reason)
        return ended

    def _ended_to_forget(self) -> str:
        """Return the id of the oldest ended switch of the tenant that has the most."""
        if not self._context.has(Feature.TENANT_ISOLATION):
            return next(iter(self._ended))
        counts = Counter(self.table[switch].tenant for switch in self._ended)
        largest, _ = counts.most_common(1)[0]
        return next(switch for switch in self._ended if self.table[switch].tenant == largest)

    def _forget(self, switch: str) -> None:
        row = self.table.pop(switch)
        del self._ended[switch]
        self._kills.pop(row.kill_epoch, None)
        del self._numbers[bisect_left(self._numbers, _number(switch))]


def switched_off(row: Switch, level: int) -> Rejected:
    """Build the rejection for a command that an active switch forbids."""
    if row.job:
        subject = f"lease {row.job}" if row.of_lease else f"job {row.job}"
    elif row.tenant:
        subject = f"tenant {row.tenant}"
    else:
        subject = "the whole fleet"
    return reject(
        Reason.SWITCHED_OFF,
        f"{subject} is {WORDS[row.mode]} by switch {row.switch} of {row.describe_setter(level)}: {row.reason}",
        switch_id=row.switch,
        scope=row.scope,
        mode=row.mode.name.lower(),
        reason=row.reason,
        actor=row.actor,
        since_wall_ms=row.set_wall_ms,
    )


def _check_strength(before: Switch, command: SetSwitch) -> Rejected | None:
    if command.mode >= before.mode:
        return None
    return reject(
        Reason.SWITCH_STRONGER,
        f"switch {before.switch} is in force, and {before.mode.name.lower()} is stronger: clear it first",
        switch_id=before.switch,
        mode=before.mode.name.lower(),
    )


def _number(switch: str) -> int:
    """Return the number in a switch id. For a malformed id, return 0, which sorts before every switch."""
    digits = switch[1:]
    is_number = digits.isascii() and digits.isdigit() and len(digits) <= 19
    return int(digits) if is_number else 0
