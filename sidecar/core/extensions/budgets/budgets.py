"""Budgets: their definitions, their time windows, and the amounts spent and reserved in each window.

Rules
  * A job is covered by the budget that it names, by all budgets with ``all_jobs``, and by the parents of these budgets.
    If the tenant and the fleet both have a budget of that name, both apply. So a tenant cannot override a fleet budget.
  * Every budget tracks spending per hour, day and month, whichever caps it has. Changing the caps resets nothing.
  * Windows follow the wall time in the log. If the clock steps back, no money is freed. If the clock later returns to
    the window that it left, the spending in that window still counts.
  * A reservation is the amount that is set aside for an active run. Reservations are derived from the runs and are not
    stored, so none can outlive its run. A reservation counts in every window during which the run is active.
  * A budget cannot be removed while a job or another budget refers to it.
  * In a fleet budget, a tenant's overrun of its own cap does not count against other tenants (overruns.py).
  * Budgets have the limit and the quotas of jobs, and are counted apart from them.
  * Thousands of windows can end together, so a log entry renews only some budgets. Until its turn, a budget is read as
    if it had been renewed (``rows``), and is renewed before any write (``renew``).

Terms
  * A *cap* limits one unit in one window. An *account* is a budget's spending in its current hour, day or month.
  * A budget's *spenders* are the amounts that each job has spent, in the window of the budget's first cap.
  * A *fleet budget* has the tenant "".
  * A ``Cost`` has two *units*, money and model tokens. Its arithmetic treats them separately, and a difference is never
    negative.
  * ``in_doubt`` is the unconfirmed part of a cost, which may not have been billed. ``causes`` gives the reasons.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, takewhile
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.tenants import Tenants, Usage
from sidecar.core.extensions.budgets import overruns, unconfirmed, windows
from sidecar.core.extensions.budgets.commands import RaiseBudget, SetBudget
from sidecar.core.extensions.budgets.overruns import Overruns
from sidecar.core.extensions.budgets.portions import PORTIONS, Booked, Portions
from sidecar.core.extensions.budgets.references import References
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.kernel.context import Context, reject_at_capacity
from sidecar.core.kernel.cost_texts import format_amount
from sidecar.core.kernel.costs import NOTHING, SUM_MAX, Causes, Cost, Unit
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, Sorted, SortedKeys, unindex
from sidecar.core.kernel.part import Handlers
from sidecar.core.kernel.results import Done, Reason, Rejected, reject
from sidecar.core.kernel.snapshot import Saved, Table

BUDGETS_MAX = 200  # per tenant. With MANY_BUDGETS, a tenant may have this many even if it may have fewer jobs.
RENEWALS_MAX = 50  # per log entry
REVISIONS_MAX = 10
# A new leader's clock may be behind the old leader's. A budget returns to its previous time window only if the clock is
# more than this far before the start of the current window.
SKEW_MS = 60_000
_UNBOOKED = Booked()


class Account(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A budget's spending in one window. Times are wall times."""

    window: Window
    start_ms: int
    end_ms: int
    opened: int  # the revision of the state when the window began
    spent: Cost = NOTHING
    in_doubt: Cost = NOTHING  # the part of ``spent`` that is unconfirmed
    # The start time of the previous window, and the spending to count again if the clock steps back into that window.
    previous: tuple[int, Cost] | None = None
    overruns: Annotated[Overruns, Since(Feature.COST_LEDGER)] = ()  # parts of ``spent``
    previous_overruns: Annotated[Overruns, Since(Feature.COST_LEDGER)] = ()  # parts of ``previous``
    causes: Annotated[Causes, Since(Feature.COST_CAUSES)] = ()  # of ``in_doubt``

    def seen_by(self, tenant: str) -> Account:
        """Return the account without the overruns of other tenants."""
        own = overruns.of_tenant(self.overruns, tenant)
        of_others = overruns.total(self.overruns) - own
        return replace(self, spent=self.spent - of_others, overruns=overruns.with_amount((), tenant, own))

    def rebooked(self, old: Booked, new: Booked) -> Account:
        """Return the account with a run's cost changed from ``old`` to ``new``."""
        in_doubt = self.in_doubt - old.in_doubt + new.in_doubt
        causes = self.causes
        if old.causes != new.causes:
            causes = unconfirmed.combine((*causes, *new.causes), less=old.causes)
            if not causes:
                # Any amount that is still unconfirmed needs a cause.
                causes = ((unconfirmed.UNKNOWN, 1),)
        return replace(
            self, spent=self.spent - old.spent + new.spent, in_doubt=in_doubt, causes=causes if in_doubt else ()
        )

    def unconfirmed_in(self, unit: Unit) -> int:
        """Return the unconfirmed part of the spending."""
        # ``seen_by`` subtracts other tenants' overruns from ``spent`` only, so ``in_doubt`` can be the larger one.
        return min(self.in_doubt.of(unit), self.spent.of(unit))

    def describe_unconfirmed(self, unit: Unit) -> str:
        """Return a clause to append to a text about the spending, or "" if no cause of an unconfirmed cost is known."""
        amount = self.unconfirmed_in(unit)
        if amount and self.causes:
            return f"; {unconfirmed.describe(format_amount(unit, amount), self.causes)}"
        return ""

    def with_overrun(self, tenant: str, amount: Cost) -> Account:
        return replace(self, overruns=overruns.with_amount(self.overruns, tenant, amount))


class BudgetRevision(msgspec.Struct, frozen=True, array_like=True):
    revision: int
    spec: BudgetSpec
    actor: str
    reason: str
    wall_ms: int


class Raise(msgspec.Struct, frozen=True, array_like=True):
    by: Cost = NOTHING
    until_wall_ms: int = 0
    actor: str = ""
    reason: str = ""


class Budget(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str  # empty for a fleet budget
    name: str
    revisions: tuple[BudgetRevision, ...] = ()  # newest first
    source: str = ""
    offsets: windows.Offsets = windows.UTC
    accounts: tuple[Account, ...] = ()  # hour, day, month
    raised: Raise = Raise()
    skipped: int = 0

    @property
    def key(self) -> Key:
        return self.tenant, self.name

    @property
    def spec(self) -> BudgetSpec:
        return self.revisions[0].spec

    @property
    def period(self) -> tuple[int, int]:
        """The wall times between which no window ends and no temporary increase expires."""
        until_ms = min(each.end_ms for each in self.accounts)
        if self.raised.by:
            until_ms = min(until_ms, self.raised.until_wall_ms)
        return max(each.start_ms for each in self.accounts) - SKEW_MS, until_ms

    def account(self, cap: Cap) -> Account:
        """Return the account of the cap's window. The accounts are in the order of ``Window``, which starts at 1."""
        return self.accounts[cap.window - 1]

    def seen_by(self, tenant: str) -> Budget:
        """Return the budget as it limits a tenant's runs: without the overruns of other tenants."""
        if not any(each.overruns for each in self.accounts):
            return self
        return replace(self, accounts=tuple(each.seen_by(tenant) for each in self.accounts))

    def most(self, cap: Cap) -> int:
        """Return a cap's amount, including a temporary raise."""
        return cap.amount + self.raised.by.of(cap.unit)

    def remaining_under(self, cap: Cap, reserved: Cost = NOTHING) -> int:
        return max(0, self.most(cap) - self.account(cap).spent.of(cap.unit) - reserved.of(cap.unit))

    def remaining(self, reserved: Cost = NOTHING) -> Cost:
        """Return the amount that is left under the tightest cap of each unit."""
        left = {Unit.USD_MICROS: SUM_MAX, Unit.TOKENS: SUM_MAX}
        for cap in self.spec.caps:
            left[cap.unit] = min(left[cap.unit], self.remaining_under(cap, reserved))
        return Cost(left[Unit.USD_MICROS], left[Unit.TOKENS])

    def at(self, wall_ms: int, revision: int) -> Budget:
        """Return a copy of the budget as it is at ``wall_ms``.

        The copy counts spending in the hour, day and month of ``wall_ms``. A temporary increase of the caps is removed
        if it has expired by then.
        """
        accounts = tuple(_roll_window(each, self.offsets, wall_ms, revision) for each in self.accounts)
        return replace(self, accounts=accounts, raised=self.raised if wall_ms < self.raised.until_wall_ms else Raise())


class Spender(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The amount that one job has spent from a budget. It covers the current time window of the budget's first cap."""

    budget: Key
    job: Key
    spent: Cost


class Shortage(NamedTuple):
    """A spending cap that has too little left to cover the amount ``need``."""

    budget: Budget
    cap: Cap
    need: int
    reserved: Cost

    @property
    def is_spent(self) -> bool:
        """True if the cap would have too little left even without the amounts that other runs have reserved."""
        return self.need > self.budget.remaining_under(self.cap)

    @property
    def can_ever_fit(self) -> bool:
        """True if a new window, in which nothing is spent, would cover the need."""
        return self.need <= self.cap.amount

    @property
    def ends_wall_ms(self) -> int:
        return self.budget.account(self.cap).end_ms

    @property
    def is_unconfirmed(self) -> bool:
        """True if the cap would have enough left without its unconfirmed cost."""
        account = self.budget.account(self.cap)
        unit = self.cap.unit
        confirmed = account.spent.of(unit) - account.unconfirmed_in(unit)
        return self.is_spent and confirmed + self.need <= self.budget.most(self.cap)

    @property
    def text(self) -> str:
        """The explanation for users. It advises settling the unconfirmed cost only if that would let the run start."""
        account = self.budget.account(self.cap)
        note = account.describe_unconfirmed(self.cap.unit)
        explanation = self._describe_amounts() + note
        if note and self.is_unconfirmed:
            return f"{explanation}. {unconfirmed.advise(self.budget.tenant, account.causes)}"
        return explanation

    def _describe_amounts(self) -> str:
        row = self.budget
        cap = self.cap
        left = format_amount(cap.unit, row.remaining_under(cap, self.reserved))
        most = format_amount(cap.unit, row.most(cap))
        need = format_amount(cap.unit, self.need)
        held = format_amount(cap.unit, self.reserved.of(cap.unit))
        overrun = overruns.total(row.account(cap).overruns).of(cap.unit)
        after = f" after this tenant's overrun of {format_amount(cap.unit, overrun)}" if overrun else ""
        text = f"{row.name} has {left} left of {most}{after}, this run needs about {need}"

        # End with what the run waits for: other runs, a higher cap, or the next window.
        if not self.is_spent:
            return f"{text}, other runs have reserved {held}"
        if not self.can_ever_fit:
            return f"{text}, which is more than a whole window has"
        return f"{text}, {self._describe_next_window()}"

    def _describe_next_window(self) -> str:
        since_midnight_ms = windows.local_ms(self.budget.offsets, self.ends_wall_ms) % windows.DAY_MS
        hour, minute = divmod(since_midnight_ms // 60_000, 60)
        local_time = f"{hour:02}:{minute:02} {self.budget.spec.zone}"
        if self.cap.window is Window.MONTH:
            return f"new window on the 1st at {local_time}"
        return f"new window at {local_time}"


BUDGETS = Table(23, list[Budget], since=Feature.BUDGETS)
SPENDERS = Table(24, list[Spender], since=Feature.BUDGETS)


class Budgets(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self.table: dict[Key, Budget] = {}
        self.order = SortedKeys()
        self.usage = Usage(context.part(Tenants), "jobs")
        self._children = References()
        self.named_by = References((key, job.spec.budget) for key, job in self._jobs.table.items())
        # Both bounds of each budget's ``period``. The starts are negated, so that the latest is first.
        self._starts: Sorted[tuple[int, Key]] = Sorted()
        self._ends: Sorted[tuple[int, Key]] = Sorted()
        self.raises = 0  # the number of budgets with a temporary increase
        for row in context.stored.rows(BUDGETS):
            self._put(row.key, row)
        self._index_all_jobs()
        self._stamp = context.stamp  # of the last log entry
        self.spenders: dict[Key, dict[Key, Spender]] = {key: {} for key in self.table}
        self._spent_from: dict[Key, dict[Key, None]] = {}  # the budgets that list each job as a spender
        for spender in context.stored.rows(SPENDERS):
            self._add_spender(spender)
        self.portions = Portions(context.stored.rows(PORTIONS))
        # Derived from the runs: the reserved (USD micros, model tokens) of each budget.
        self._reserved: dict[Key, tuple[int, int]] = {}
        # These marks tell other parts what to recheck in this apply. ``Gates`` reads them last, and clears them.
        self.changed: dict[Key, None] = {}  # the budgets whose remaining amount has changed
        self.renewed: dict[Key, None] = {}  # the budgets whose definition or window has changed
        self.redefined: dict[Key, None] = {}  # those with a changed definition, and their descendants
        self.affects_all = False

    def handlers(self) -> Handlers:
        return {SetBudget: self.set, RaiseBudget: self.raise_}

    def collect_state(self) -> Saved:
        spenders = [row for key in self.table for row in self.spenders[key].values()]
        return {BUDGETS: list(self.table.values()), SPENDERS: spenders, PORTIONS: self.portions.rows()}

    def _put(self, key: Key, row: Budget | None) -> None:
        """Store a budget whose definition or period may have changed. None removes it."""
        before = self.table.get(key)
        for each, sign, update in ((before, -1, Sorted.remove), (row, 1, Sorted.add)):
            if each is not None:
                from_ms, until_ms = each.period
                update(self._starts, (-from_ms, key))
                update(self._ends, (until_ms, key))
                update(self.order, key)
                self.usage.add(each.tenant, sign)
                self.raises += sign * bool(each.raised.by)
        self._children.set(key, row.spec.parent if row else "")
        if row is None:
            del self.table[key]
        else:
            self.table[key] = row

    def _index_all_jobs(self) -> None:
        self._of_all_jobs: dict[str, list[Key]] = {}
        for row in self.table.values():
            if row.spec.all_jobs:
                self._of_all_jobs.setdefault(row.tenant, []).append(row.key)

    # ---- commands ------------------------------------------------------------------------------------------------

    def set(self, command: SetBudget) -> Done | Rejected:
        """Create, change or remove a budget. A change keeps the spending of the current windows."""
        key = (command.tenant, command.name)
        spec = command.spec
        context = self._context
        if spec is None:
            if refusal := self.check_removal(command):
                return refusal
            return self._remove(key)
        refusal = self._check_spec(key, spec)
        if refusal is not None:
            return refusal

        self.renew([key])
        row = self.table.get(key) or Budget(tenant=command.tenant, name=command.name)
        revisions = row.revisions  # newest first
        is_new_budget = not revisions
        # Each job's spending is counted in the window of the first cap, so another window restarts these counts.
        if is_new_budget or row.spec.caps[0].window is not spec.caps[0].window:
            self._clear_spenders(key)
        if is_new_budget or row.spec != spec:
            number = 1 if is_new_budget else revisions[0].revision + 1
            newest = BudgetRevision(number, spec, command.actor, command.reason, context.stamp.wall_ms)
            revisions = (newest, *revisions)

        row = replace(row, revisions=revisions[:REVISIONS_MAX], source=command.source, offsets=command.offsets)
        return self._redefine(key, replace(row, accounts=self._accounts_in_zone(row)))

    def _accounts_in_zone(self, row: Budget) -> tuple[Account, ...]:
        """Return the budget's accounts, or empty ones, with the window bounds of its time zone, which may be new."""
        context = self._context
        accounts = list(row.accounts)
        if not accounts:
            accounts = [Account(window=each, start_ms=0, end_ms=0, opened=context.revision) for each in Window]
        for at, account in enumerate(accounts):
            # A new leader's clock may be slightly behind, which must not move the account to an earlier window.
            wall_ms = max(context.stamp.wall_ms, account.start_ms)
            start_ms, end_ms = windows.around(account.window, row.offsets, wall_ms)
            accounts[at] = replace(account, start_ms=start_ms, end_ms=end_ms)
        return tuple(accounts)

    def refusal_of(self, commands: Iterable[SetBudget]) -> Rejected | None:
        """Return a rejection if the budgets cannot all be set in this order. The check runs on a copy of the table."""
        real = self.table, self.usage
        self.table, self.usage = dict(self.table), self.usage.copy()
        try:
            for command in commands:
                key = (command.tenant, command.name)
                assert command.spec is not None, "a file removes no budget"
                if refusal := self._check_spec(key, command.spec):
                    return refusal
                # Add a placeholder, so that later commands count this budget and can name it as their parent.
                revision = BudgetRevision(revision=0, spec=command.spec, actor="", reason="", wall_ms=0)
                self.usage.add(command.tenant, key not in self.table)
                self.table[key] = Budget(tenant=command.tenant, name=command.name, revisions=(revision,))
            return None
        finally:
            self.table, self.usage = real

    def _check_spec(self, key: Key, spec: BudgetSpec) -> Rejected | None:
        """Return a rejection if the tenant has too many budgets, or if the parent is missing or would form a cycle."""
        tenant, name = key
        if key not in self.table and self.usage.used.get(tenant, 0) >= BUDGETS_MAX:
            if not self._context.has(Feature.MANY_BUDGETS):
                return reject_at_capacity(Reason.BUDGETS_FULL, "no room for a budget", "budgets_max", BUDGETS_MAX)
            if full := self.usage.refusal(tenant, what="no room for a budget, as budgets have the same limits as jobs"):
                return replace(full, reason=Reason.BUDGETS_FULL)
        parents = self.keys_for_name(tenant, spec.parent)
        if spec.parent and not parents:
            return _not_found(spec.parent)
        if key in self.with_parents(parents):
            message = f"{spec.parent} cannot be the parent of {name}, because it counts in {name} itself"
            return reject(Reason.BUDGET_IN_USE, message, budget=name)
        return None

    def check_removal(self, command: SetBudget) -> Rejected | None:
        """Return a rejection if the budget is missing, or if a job or another budget depends on it."""
        key = (command.tenant, command.name)
        name = command.name
        if key not in self.table:
            return _not_found(name)
        if not (self._children.to(key) or self.named_by.to(key)):
            return None
        users = [("budget", *each) for each, row in self.table.items() if row.spec.parent == name]
        users += [("job", *each) for each, job in self._jobs.table.items() if job.spec.budget == name]
        for kind, tenant, user in users:
            # A tenant and the fleet can both have a budget of this name, and it is enough if one of the two remains.
            depends_on_this_budget = self.keys_for_name(tenant, name) == [key]
            if depends_on_this_budget:
                message = f"{kind} {user} names budget {name}: change or remove the {kind} first"
                return reject(Reason.BUDGET_IN_USE, message, budget=name)
        return None

    def _remove(self, key: Key) -> Done | Rejected:
        self._clear_spenders(key)
        del self.spenders[key]
        self.portions.close([(key, window) for window in Window])
        return self._redefine(key, None)

    def raise_(self, command: RaiseBudget) -> Done | Rejected:
        """Raise a budget's caps for some time, replacing any earlier raise. An amount of 0 only ends that raise."""
        key = (command.tenant, command.name)
        self.renew([key])
        row = self.table.get(key)
        if row is None:
            return _not_found(command.name)
        raised = Raise(command.by, self._context.stamp.wall_ms + command.for_ms, command.actor, command.reason)
        return self._redefine(key, replace(row, raised=raised if command.by else Raise()))

    def _redefine(self, key: Key, row: Budget | None) -> Done:
        """Store or remove a budget, and mark it and its descendants for other parts."""
        covered_all = key in self.table and self.table[key].spec.all_jobs
        self._put(key, row)
        if covered_all != (row is not None and row.spec.all_jobs):
            self._index_all_jobs()
        self.renewed[key] = None
        self.affects_all |= covered_all or not self._context.has(Feature.MANY_BUDGETS)
        seen: dict[Key, None] = {}
        family = [key]
        for each in family:  # It grows during this loop, so that the children of children are visited too.
            if each not in seen:
                seen[each] = None
                family += self._children.to(each)
                self.affects_all |= each in self.table and self.table[each].spec.all_jobs
        self.redefined |= seen
        return Done(revision=self._context.revision)

    # ---- windows -------------------------------------------------------------------------------------------------

    @property
    def until_wall_ms(self) -> int:
        """The next wall time at which a budget must be renewed, or 0 if there is none."""
        if not self.table:
            return 0
        return self._context.stamp.wall_ms + 1 if self._is_behind() else self._ends.first()[0]

    def next_deadline_ms(self) -> int | None:
        return self._context.now_ms + 1 if self._is_behind() else None

    def _is_behind(self) -> bool:
        """Return whether any budget waits for its renewal."""
        return bool(self.table) and not -self._starts.first()[0] <= self._context.stamp.wall_ms < self._ends.first()[0]

    def before_request(self) -> None:
        stamp = self._context.stamp
        is_new_entry = stamp != self._stamp
        self._stamp = stamp
        if not self.table or not self._is_behind():
            return
        if not self._context.has(Feature.MANY_BUDGETS):
            self.affects_all = True
            self._renew(list(self.table))
        elif is_new_entry:
            ended = takewhile(lambda each: each[0] <= stamp.wall_ms, self._ends)
            ahead = takewhile(lambda each: -each[0] > stamp.wall_ms, self._starts)
            self._renew([key for _, key in islice(chain(ended, ahead), RENEWALS_MAX)])

    def renew(self, keys: Iterable[Key]) -> None:
        """Renew those of these budgets that still wait for it."""
        if self._is_behind():
            self._renew([row.key for row in self.rows(keys) if row != self.table[row.key]])

    def _renew(self, keys: list[Key]) -> None:
        """Start new windows and end expired temporary increases."""
        ended: dict[tuple[Key, Window], None] = {}
        for row in self.rows(keys):
            key = row.key
            for old, new in zip(self.table[key].accounts, row.accounts, strict=True):
                # ``previous`` is None if the clock has only returned to a window that it had left by stepping back.
                if new.start_ms > old.start_ms and new.previous is not None:
                    ended[key, new.window] = None
            self._put(key, row)
            self.renewed[key] = None
            # Each job's spending is counted in the window of the first cap, so clear these counts if it is empty.
            if not row.account(row.spec.caps[0]).spent:
                self._clear_spenders(key)
        if ended:
            self.portions.close(ended)

    # ---- finding the budgets of a job ----------------------------------------------------------------------------

    def keys_for_name(self, tenant: str, name: str) -> list[Key]:
        """Return the existing budgets that a name means for a tenant: its own, the fleet's, or both."""
        return [key for key in dict.fromkeys(((tenant, name), ("", name))) if key in self.table]

    def covering(self, tenant: str, name: str) -> tuple[Key, ...]:
        """Return the keys of all budgets that cover a job, starting with the budget ``name``, if the job names one."""
        if not self.table:
            return ()
        named = self.keys_for_name(tenant, name)
        tenant_wide = self._of_all_jobs.get(tenant, ())
        fleet_wide = self._of_all_jobs.get("", ())
        return self.with_parents([*named, *tenant_wide, *fleet_wide])

    def with_parents(self, keys: list[Key]) -> tuple[Key, ...]:
        found: dict[Key, None] = {}
        for key in keys:  # ``keys`` grows during this loop, so that the parents of parents are visited too.
            if key not in found:
                found[key] = None
                if parent := self.table[key].spec.parent:
                    keys += self.keys_for_name(key[0], parent)
        return tuple(found)

    def rows(self, keys: Iterable[Key]) -> list[Budget]:
        """Return the budgets with these keys. Skip missing ones, because a run can outlive a budget that covered it."""
        rows = [self.table[key] for key in keys if key in self.table]
        if rows and self._is_behind():
            return [row.at(self._context.stamp.wall_ms, self._context.revision_before_apply) for row in rows]
        return rows

    def seen_by(self, tenant: str, keys: Iterable[Key]) -> list[Budget]:
        """Return the budgets as they limit a tenant's runs. Use this instead of ``rows`` to find what is left."""
        return [row.seen_by(tenant) for row in self.rows(keys)]

    # ---- amounts -------------------------------------------------------------------------------------------------

    def reserved(self, key: Key) -> Cost:
        micros, tokens = self._reserved.get(key, (0, 0))
        return Cost(min(micros, SUM_MAX), min(tokens, SUM_MAX))

    def reserve(self, keys: Iterable[Key], amount: Cost, sign: int) -> None:
        """Add (``sign`` 1) or release (``sign`` -1) a run's reservation in each of the budgets."""
        for key in keys:
            micros, tokens = self._reserved.pop(key, (0, 0))
            held = (micros + sign * amount.usd_micros, tokens + sign * amount.tokens)
            if any(held):
                self._reserved[key] = held
            if sign < 0:
                # The released amount may let a waiting occurrence start (gates.py).
                self.changed[key] = None

    def charge(self, keys: Sequence[Key], job: Key, run: str, booked: Booked, *, reserved: Cost) -> None:
        """Charge a run's cost to the current windows. ``reserved`` is the amount that the run had reserved for it."""
        self.renew(keys)
        amount = booked.spent
        rows = self.rows(keys) if amount else []
        tenant = job[0]
        has_ledger = self._context.has(Feature.COST_LEDGER)
        overrun = NOTHING
        if has_ledger and not amount.fits(reserved):
            # Unreserved spending beyond the tenant's own caps must not use up a fleet budget for other tenants.
            overrun = overruns.overrun_in(amount, reserved, _own_left(rows))

        for row in rows:
            accounts = [each.rebooked(_UNBOOKED, booked) for each in row.accounts]
            is_fleet_budget = not row.tenant
            if overrun and is_fleet_budget:
                for at, account in enumerate(accounts):
                    earlier_overrun = overruns.of_tenant(account.overruns, tenant)
                    accounts[at] = account.with_overrun(tenant, earlier_overrun + overrun)
            self._book(row, accounts, job, more=amount, less=NOTHING)
            if has_ledger:
                self.portions.add(run, row.key, booked)

    def correct(
        self, changes: Mapping[Key, Sequence[tuple[Booked, Booked]]], job: Key, revision: int, before: Cost, after: Cost
    ) -> None:
        """Change the cost of a run that ended at ``revision`` from ``before`` to ``after``.

        ``changes`` has the run's old and new portion in the hour, the day and the month of each budget. Windows that
        began after ``revision`` never contained the run, and do not change.
        """
        self.renew(changes)
        rows = self.rows(changes)
        tenant = job[0]
        # An increase beyond the tenant's own caps is an overrun: in a fleet budget, it counts only against this tenant.
        own_caps_left = _own_left(rows, revision, before) if self._context.has(Feature.COST_LEDGER) else {}
        added_overrun = overruns.overrun_in(after - before, NOTHING, own_caps_left)

        for row in rows:
            accounts = list(row.accounts)
            new_job_spending = NOTHING
            old_job_spending = NOTHING
            for at, (old, new) in enumerate(changes[row.key]):
                account = accounts[at]
                began_after_run = account.opened >= revision
                if began_after_run:
                    continue
                accounts[at] = account.rebooked(old, new)
                is_fleet_budget = not row.tenant
                if is_fleet_budget:
                    refunded = old.spent - new.spent
                    overrun = overruns.of_tenant(account.overruns, tenant) - refunded + added_overrun
                    accounts[at] = accounts[at].with_overrun(tenant, _lasting_overrun(overrun, own_caps_left))
                if account.window is row.spec.caps[0].window:
                    # The spending of each job is tracked only in the window of the first cap.
                    new_job_spending = new.spent
                    old_job_spending = old.spent
            self._book(row, accounts, job, new_job_spending, old_job_spending)

    def _book(self, row: Budget, accounts: Iterable[Account], job: Key, more: Cost, less: Cost) -> None:
        """Store a budget's new accounts, and change the job's spending from that budget by ``more`` minus ``less``."""
        self.table[row.key] = replace(row, accounts=tuple(accounts))
        self.changed[row.key] = None
        # Removing and inserting the entry keeps the latest spender last (budget_alerts.py).
        before = self.spenders[row.key].pop(job, None)
        if before:
            unindex(self._spent_from, job, row.key)
        spent = (before.spent if before else NOTHING) - less + more
        if spent and job in self._jobs.table:
            self._add_spender(Spender(row.key, job, spent))

    def _add_spender(self, row: Spender) -> None:
        self.spenders[row.budget][row.job] = row
        self._spent_from.setdefault(row.job, {})[row.budget] = None

    def _clear_spenders(self, key: Key) -> None:
        for job in self.spenders.get(key, ()):
            unindex(self._spent_from, job, key)
        self.spenders[key] = {}

    def count_skipped(self, key: Key) -> None:
        self.table[key] = replace(self.table[key], skipped=self.table[key].skipped + 1)

    def on_job_changed(self, job: Job) -> None:
        self.named_by.set((job.tenant, job.name), job.spec.budget)

    def on_job_removed(self, job: Key) -> None:
        self.named_by.set(job, "")
        for key in self._spent_from.pop(job, ()):
            del self.spenders[key][job]

    def shortage(self, tenant: str, keys: Iterable[Key], need: Cost, own: Cost = NOTHING) -> Shortage | None:
        """Return a cap of these budgets that has less than ``need`` left for the tenant, or None.

        ``own`` is the amount that the run has already reserved, and ``need`` is in addition to it.

        If several caps have too little left, prefer a cap that is spent to one that is only reserved by other runs.
        Break ties by the budget's ``when_spent`` policy, and then prefer the cap whose window ends last.
        """
        found = self._shortages(self.seen_by(tenant, keys), need, own)
        return min(found, key=lambda s: (not s.is_spent, s.budget.spec.when_spent, -s.ends_wall_ms), default=None)

    def _shortages(self, rows: Iterable[Budget], need: Cost, own: Cost) -> Iterator[Shortage]:
        """Yield each cap that has less than ``need`` left. Report the run's ``own`` reservation as part of its need."""
        for row in rows:
            reserved = self.reserved(row.key)
            for cap in row.spec.caps:
                if need.of(cap.unit) > row.remaining_under(cap, reserved):
                    yield Shortage(row, cap, (need + own).of(cap.unit), reserved - own)


def _roll_window(old: Account, offsets: windows.Offsets, wall_ms: int, revision: int) -> Account:
    """Return the account of the window that contains ``wall_ms``. A clock that steps back frees no money."""
    # A new leader's clock may be slightly behind, which does not count as a step back.
    if old.start_ms - SKEW_MS <= wall_ms < old.end_ms:
        return old

    start_ms, end_ms = windows.around(old.window, offsets, wall_ms)
    new = replace(old, start_ms=start_ms, end_ms=end_ms, previous_overruns=())
    if old.previous is not None:
        previous_start_ms, previous_spent = old.previous
        if previous_start_ms == start_ms:  # The clock has returned to the window that it had left.
            both = overruns.merged(old.overruns, old.previous_overruns)
            return replace(new, spent=old.spent + previous_spent, previous=None, overruns=both)
    if wall_ms < old.start_ms:  # The clock has stepped back, and the spending moves with it.
        return replace(new, previous=(old.start_ms, NOTHING))
    # A new window starts empty. The old spending is remembered in case the clock steps back.
    new = replace(new, overruns=(), previous_overruns=old.overruns, causes=())
    return replace(new, opened=revision, spent=NOTHING, in_doubt=NOTHING, previous=(old.start_ms, old.spent))


def _own_left(rows: Iterable[Budget], revision: int | None = None, of_run: Cost = NOTHING) -> dict[Unit, int]:
    """Return what the tenant's own budgets among ``rows`` have left, for each unit that they cap.

    A correction passes the ``revision`` at which its run ended and the run's cost ``of_run``. The result then refers to
    the windows in which that run ended.
    """
    left: dict[Unit, int] = {}
    for row in rows:
        is_fleet_budget = not row.tenant
        if is_fleet_budget:
            continue
        for cap in row.spec.caps:
            is_same_window = revision is None or row.account(cap).opened < revision
            if is_same_window:
                amount = row.remaining_under(cap)
            else:
                # The run's window has ended, and the run's own cost is all that is still known of its spending.
                known_spending = of_run.of(cap.unit)
                amount = max(0, row.most(cap) - known_spending)
            left[cap.unit] = min(amount, left.get(cap.unit, amount))  # The tightest cap decides.
    return left


def _lasting_overrun(overrun: Cost, own_caps_left: Mapping[Unit, int]) -> Cost:
    """Return the overrun that remains after a correction. The keys of ``own_caps_left`` are the tenant's capped units.

    An overrun in an uncapped unit only accompanies one in a capped unit. For example, if the tenant caps only money
    and its overrun in money has fallen to 0, its overrun in model tokens ends too.
    """
    if not own_caps_left:  # No cap of the tenant covers this run, so the overrun comes from other runs.
        return overrun
    exceeds_own_cap = any(overrun.of(unit) for unit in own_caps_left)
    return overrun if exceeds_own_cap else NOTHING


def _not_found(name: str) -> Rejected:
    return reject(Reason.BUDGET_NOT_FOUND, f"there is no budget {name}", budget=name)
