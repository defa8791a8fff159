"""The effect of changed budgets and jobs on the runs that are already active.

Rules
  * The budgets that cover a job also cover its active runs, from the log entry that changes the budget or the job. A
    budget is charged with everything that a run reports afterwards. Costs that were already reported do not move.
  * A removed budget leaves its runs at once. A budget that still exists leaves a run after the holder's next report,
    and is charged with that report, because the cost may date from before the change. If the job was deleted or names a
    missing budget, the run keeps its budgets.
  * A run's allowance is *withdrawn* in one unit, down to what the run has spent, if the unit was not capped before. It
    is also withdrawn if a budget that is new to the run, or whose cap has fallen, cannot hold all its reservations. The
    holder must then ask before it spends more. Other allowances stay valid.
  * Each change raises the version of the run's allowance and emits RUN_SHARE_CHANGED, which notifies the holder.
  * A withdrawn amount stays reserved, and is charged if the run is lost, because the holder may not have received the
    change. In a newly capped unit, the job's estimate is reserved. The reservation is replaced only when the holder
    confirms the current version, and states the amount that it has in use.

Terms
  * ``share`` is a run's ``Allowance``: ``granted`` is its total, and ``held`` is the unspent part, which is reserved.
  * ``run.allowance`` is the total that the holder may spend. It is ``change.allowed`` while a change is under way, and
    otherwise ``share.granted``.
  * A budget's *terms* are the settings that matter to an active run, such as its caps.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from sidecar.core.extensions.budgets import run_caps
from sidecar.core.extensions.budgets.budgets import Budget, Budgets
from sidecar.core.extensions.budgets.commands import ExtendAllowance
from sidecar.core.extensions.budgets.portions import Booked, total
from sidecar.core.extensions.budgets.run_costs import RunCosts
from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.extensions.budgets.spending import Spending
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.allowances import Allowance, AllowanceChange
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING, Cost, Unit
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import Handlers
from sidecar.core.kernel.results import AllowanceExtended, Rejected


class Terms(NamedTuple):
    """The parts of a budget that matter to an active run. ``caps`` includes a temporary raise."""

    caps: dict[tuple[Unit, Window], int]
    parent: str
    all_jobs: bool


TermsByBudget = Mapping[Key, Terms | None]  # None means that the budget did not exist.


class Coverage(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._budgets = context.part(Budgets)
        self._spending = context.part(Spending)
        self._jobs = context.part(Jobs)
        self._runs = context.part(Runs)
        self._costs = context.part(RunCosts)
        # The terms and the level that the active runs were last adjusted to. Between applies they are the current ones.
        self._terms: dict[Key, Terms | None] = {key: _terms_of(row) for key, row in self._budgets.table.items()}
        self._level = context.level
        self._changed_jobs: dict[Key, None] = {}

    def handlers(self) -> Handlers:
        return {ExtendAllowance: self.extend}

    def on_job_changed(self, job: Job) -> None:
        self._changed_jobs[(job.tenant, job.name)] = None

    def next_deadline_ms(self) -> int | None:
        """Return when the active runs must be checked because a temporary raise may have ended, or None."""
        if not self._budgets.raises or not self._runs.table or not self._context.has(Feature.LIVE_BUDGETS):
            return None
        # ``until_wall_ms`` is the next wall time at which any raise or budget window ends.
        left_ms = self._budgets.until_wall_ms - self._context.stamp.wall_ms
        return self._context.now_ms + left_ms

    # ---- changes of budgets and jobs -----------------------------------------------------------------------------

    def before_request(self) -> None:
        """Adjust the runs before the request too, because advancing the time may have ended a temporary raise."""
        self.after_request()

    def after_request(self) -> None:
        """Adjust the active runs to the changes since the last call. Each run is visited at most once."""
        upgraded = self._level < Feature.LIVE_BUDGETS <= self._context.level
        # ``renewed`` means that the definition or the window of a budget has changed.
        if not (self._budgets.renewed or self._changed_jobs or upgraded):
            return

        jobs = self._changed_jobs
        self._level = self._context.level
        self._changed_jobs = {}
        replaced = self._update_terms()
        if not self._context.has(Feature.LIVE_BUDGETS):
            return

        runs = self._runs.table.values()
        if upgraded or (replaced and self._budgets.affects_all):
            affected = list(runs)
        elif replaced:
            affected = [run for run in runs if (run.tenant, run.job) in jobs or self._is_affected(run, replaced)]
        else:
            affected = [run for job in jobs for run in self._runs.of_job(job)]
        self._adjust(affected, ChainMap(replaced, self._terms))

    def _is_affected(self, run: Run, replaced: TermsByBudget) -> bool:
        """Return whether a changed budget covers the run, or may have started to."""
        job = self._jobs.table.get((run.tenant, run.job))
        name = job.spec.budget if job else ""
        keys = (*run.share.budgets, (run.tenant, name), ("", name))
        return not (replaced.keys().isdisjoint(keys) and self._budgets.redefined.keys().isdisjoint(keys))

    def _update_terms(self) -> dict[Key, Terms | None]:
        """Read the terms of the renewed budgets, and return the earlier terms of those that differ."""
        replaced = {}
        for key in self._budgets.renewed:
            before = self._terms.pop(key, None)
            if row := self._budgets.table.get(key):
                self._terms[key] = _terms_of(row)
            if before != self._terms.get(key):
                replaced[key] = before
        return replaced

    def _adjust(self, runs: list[Run], before: TermsByBudget) -> None:
        """Move runs from the earlier terms ``before`` to their current budgets, and revise their allowances."""
        # Move all reservations first, so that the decision about one run does not depend on the order of the runs.
        moved = [(run, *self._move(run, before)) for run in runs]
        for old, new, is_moved in moved:
            self._revise_allowance(old, new, before, is_moved=is_moved)

    def _revise_allowance(self, old: Run, new: Run, before: TermsByBudget, *, is_moved: bool) -> None:
        """Withdraw a run's allowance in the units in which it no longer holds, and notify the holder of any change.

        ``old`` and ``new`` are the run before and after ``_move``. A set of units is a ``Cost`` of flags (``_flags``).
        """
        old_units = _units(before, old.share.budgets)
        new_units = _units(self._terms, new.share.budgets)
        newly_capped_units = new_units - old_units

        # Withdraw the allowance in each unit that is newly capped, or whose stricter cap cannot hold all reservations.
        withdrawn_units = newly_capped_units
        for row in self._budgets.seen_by(new.tenant, new.share.budgets):
            earlier_terms = before.get(row.key) if row.key in old.share.budgets else None
            withdrawn_units += _flags(self._overcommitted_units(row, earlier_terms))
        # In a withdrawn unit, the run may spend nothing beyond what it has spent.
        allowed = _choose(withdrawn_units, new.share.spent, old.allowance)

        is_reduced = allowed != old.allowance or bool(newly_capped_units)
        if is_moved or is_reduced or new_units != old_units:
            awaits_confirmation = old.change.unconfirmed or is_reduced
            change = AllowanceChange(version=old.change.version + 1, allowed=allowed, unconfirmed=awaits_confirmation)
            changed = self._set_allowance(new, new.share, change)
            self._runs.emit(Kind.RUN_SHARE_CHANGED, changed)

    def _move(self, run: Run, before: TermsByBudget) -> tuple[Run, bool]:
        """Add the run to its new budgets. Return the new row, and whether a budget has come, gone or is leaving."""
        share = run.share
        covering = self._covering(run)
        # A budget that still exists stays with the run until its next report, even if it no longer covers the job.
        kept = (key for key in share.budgets if key in self._terms)
        keys = tuple(dict.fromkeys((*covering, *kept)))

        job = self._jobs.table.get((run.tenant, run.job))
        granted = share.granted
        new_units = _units(self._terms, keys) - _units(before, share.budgets)
        if new_units and job is not None:
            # No budget capped these units before, so reserve the job's estimate in them.
            expected = (share.spent + self._spending.estimate(job).granted).at_most(share.cap)
            granted = _choose(new_units, granted.at_least(expected), granted)

        if sorted(keys) != sorted(share.budgets) or granted != share.granted:
            moved = self._set_allowance(run, replace(share, budgets=keys, granted=granted), run.change)
            return moved, True
        is_change_under_way = run.change.allowed is not None
        if is_change_under_way:
            return run, False  # The holder's next report removes any leaving budget anyway.
        has_leaving_budget = len(keys) > len(covering)
        return run, has_leaving_budget

    def _covering(self, run: Run) -> tuple[Key, ...]:
        """Return the budgets that should cover a run. It keeps its own if its job or the job's budget is missing."""
        job = self._jobs.table.get((run.tenant, run.job))
        if job is not None:
            names_missing_budget = job.spec.budget and not self._budgets.keys_for_name(run.tenant, job.spec.budget)
            if not names_missing_budget:
                return self._spending.estimate(job).budgets
        kept = (key for key in run.share.budgets if key in self._terms)
        # With no budget name, ``covering`` returns the budgets that apply to all jobs.
        return self._budgets.with_parents([*kept, *self._budgets.covering(run.tenant, "")])

    def _overcommitted_units(self, row: Budget, known: Terms | None) -> Iterator[Unit]:
        """Yield the units of the caps that are new or lower than ``known``, and cannot hold all reservations."""
        for cap in row.spec.caps:
            was = None if known is None else known.caps.get((cap.unit, cap.window))
            is_stricter = was is None or row.most(cap) < was
            if is_stricter and self._budgets.reserved(row.key).of(cap.unit) > row.remaining_under(cap):
                yield cap.unit

    # ---- requests of the holder ----------------------------------------------------------------------------------

    def extend(self, command: ExtendAllowance) -> AllowanceExtended | Rejected:
        """Handle a holder's report and its request for a larger allowance."""
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        is_unchanged = run.change.allowed is None
        if is_unchanged:
            return self._extend(command)
        return self._extend_after_change(run, command)

    def _extend_after_change(self, run: Run, command: ExtendAllowance) -> AllowanceExtended:
        """Handle the report and request of a run whose budgets have changed while it was running."""
        version = run.change.version
        allowance = run.allowance
        # A holder that has not received the change may still spend all that it was granted.
        has_received_change = command.share_version == version
        at_risk = command.in_use if has_received_change else run.share.granted
        covering = self._covering(run)
        has_leaving_budget = len(covering) < len(run.share.budgets)
        if has_leaving_budget:
            # Charge the leaving budgets with this report, because the cost may date from before the change.
            self._extend(replace(command, needed=NOTHING, wanted=NOTHING))
            run = self._runs.table[run.run]

        # Judge the request as if only the reduced allowance were reserved.
        share = replace(run.share, budgets=covering, granted=allowance.at_least(run.share.spent))
        self._set_allowance(run, share, run.change)
        result = self._extend(command, withdrawn=run.share.granted - share.granted)
        self._reserve_at_risk(self._runs.table[run.run], at_risk, version)
        return result

    def _reserve_at_risk(self, run: Run, at_risk: Cost, version: int) -> None:
        """Reserve at least ``at_risk`` for the run, without allowing its holder to spend any more."""
        allowance = run.share.granted
        reserved = allowance.at_least(at_risk)
        # ``allowed`` limits the holder while more than its allowance is reserved. None completes the change.
        allowed = None if reserved == allowance else allowance
        self._set_allowance(run, replace(run.share, granted=reserved), AllowanceChange(version, allowed))

    def _extend(self, command: ExtendAllowance, withdrawn: Cost = NOTHING) -> AllowanceExtended:
        """Charge the reported spending, and extend the allowance unless the job's own cap or a budget denies that."""
        run = self._runs.table[command.run]
        job = (run.tenant, run.job)
        needed = command.needed
        unit_over_cap = run_caps.exceeded_unit(run.share.cap, needed)
        if unit_over_cap is not None:
            command = replace(command, needed=NOTHING, wanted=NOTHING)  # only record the spending
        share, shortage = self._spending.extend(job, run.share, command, withdrawn)
        # Only a request for more updates ``cap_reached``. A mere report must not erase an earlier denial.
        is_over_cap = unit_over_cap is not None
        asks_for_more = is_over_cap or not needed.fits(run.share.granted)
        if asks_for_more:
            share = replace(share, cap_reached=is_over_cap, capped_by_unconfirmed=False)

        run = self._runs.put(replace(run, share=share))
        if unit_over_cap is not None:
            return self._deny_over_cap(run, needed, unit_over_cap)
        if shortage is None:
            return AllowanceExtended(budgets=share.budgets, granted=share.granted)
        return AllowanceExtended(
            budgets=share.budgets,
            granted=share.granted,
            refused_by=shortage.budget.name,
            explanation=shortage.text,
            new_window_wall_ms=shortage.ends_wall_ms,
            held_by_others=not shortage.is_spent,
        )

    def _deny_over_cap(self, run: Run, needed: Cost, unit: Unit) -> AllowanceExtended:
        """Explain that the job's own cap denies an extension, and note whether an unconfirmed cost is the cause."""
        share = run.share
        earlier = [each.booked for each in self._costs.unconfirmed_of(run)]
        booked = total([*earlier, Booked(share.spent, share.in_doubt, share.causes)])
        missing = (needed - share.cap).of(unit)
        if self._context.has(Feature.CAP_CAUSES) and run_caps.settling_helps(unit, missing, booked):
            self._runs.put(replace(run, share=replace(share, capped_by_unconfirmed=True)))
        text = run_caps.describe_refusal(unit, share.cap, needed, run.tenant, booked)
        return AllowanceExtended(
            budgets=share.budgets, granted=share.granted, refused_by=run_caps.OPTIONS[unit], explanation=text
        )

    def _set_allowance(self, run: Run, share: Allowance, change: AllowanceChange) -> Run:
        """Replace a run's allowance and its reservation, and return the new row."""
        self._spending.hold(run.share, -1)
        self._spending.hold(share, 1)
        return self._runs.put(replace(run, share=share, change=change))


def _terms_of(row: Budget) -> Terms:
    return Terms({(cap.unit, cap.window): row.most(cap) for cap in row.spec.caps}, row.spec.parent, row.spec.all_jobs)


def _flags(units: Iterable[Unit]) -> Cost:
    """Return a set of units as an amount that is nonzero in exactly those units."""
    return NOTHING.replacing(dict.fromkeys(units, 1))


def _units(terms: TermsByBudget, keys: Iterable[Key]) -> Cost:
    """Return the flags of the units that these budgets cap."""
    units = []
    for key in keys:
        if found := terms.get(key):
            units += [unit for unit, _ in found.caps]
    return _flags(units)


def _choose(flags: Cost, chosen: Cost, other: Cost) -> Cost:
    """Return ``chosen`` in the flagged units, and ``other`` in the rest."""
    usd_micros = chosen.usd_micros if flags.usd_micros else other.usd_micros
    tokens = chosen.tokens if flags.tokens else other.tokens
    return Cost(usd_micros, tokens)
