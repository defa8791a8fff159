"""The receiver of effects, and the checker that compares what it received with the applied log.

The checker names work by job, due time and function, and never by the product's keys. The receiver's log outlives every
restore. What the cluster must know is stored with a log index, and a restore drops all that came after its backup.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, NamedTuple, TypeVar

from chaos.sim.checkers.leases import Applied
from chaos.sim.nodes.sidecar import TENANT
from chaos.sim.world.world import World
from sidecar.core.commands import RetryOccurrence, SaveStep
from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.jobs.occurrence_rows import UNFINISHED, progress_key
from sidecar.core.jobs.steps import Loss
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import StepsDropped
from sidecar.core.machine import Machine

SCHEDULED = "news"
TRIGGERED = "orders"
EFFECTS = ("mail", "post", "charge", "file", "ticket")
PAYMENTS = ("pay", "transfer")  # the effects with job scope
_ACCEPTS = ("trigger", "backfill", "retry")

K = TypeVar("K")


class Work(NamedTuple):
    """A trigger, or a due time together with all its backfills."""

    job: str
    due_ms: int
    sequence: int

    @staticmethod
    def of(job: str, due_ms: int, sequence: int) -> Work:
        return Work(job, due_ms, sequence if job == TRIGGERED else 0)

    @property
    def number(self) -> int:
        return self.due_ms // 1_000 + self.sequence

    @property
    def effects(self) -> tuple[str, str]:
        """The two effects that the handler performs for this work."""
        first = self.number % len(EFFECTS)
        distance = 1 + self.number % (len(EFFECTS) - 1)
        return EFFECTS[first], EFFECTS[(first + distance) % len(EFFECTS)]

    @property
    def invoice(self) -> int:
        """The item that this work shares with the job's other work of about the same time."""
        return self.due_ms // 3_000

    def __str__(self) -> str:
        return f"{self.job} {self.due_ms}" + (f" #{self.sequence}" if self.sequence else "")


class EffectsChecker:
    def __init__(self, world: World) -> None:
        self._world = world
        self._index = 0  # the highest log index that the present cluster has applied
        self._runs: dict[str, Work] = {}
        self._first_releases: dict[Work, int] = {}
        self._active_runs: set[str] = set()  # of the present cluster
        self._ended_runs: dict[str, str] = {}  # run -> cause
        self._not_stored: set[tuple[str, str]] = set()  # runs and steps, whose result the client reported as dropped
        self._unrecorded: set[Work] = set()  # work with effects that a restore has erased from the cluster
        self._stored_at_loss: dict[str, frozenset[tuple[Work, str]]] = {}  # run of a lost cluster -> its steps
        self._losses: dict[ProgressKey, Loss] = {}  # the reported losses of steps, after the previous entry
        self._ever_paid: set[tuple[str, int]] = set()  # jobs and invoices
        # Each of these tables holds the log index from which its fact is true.
        self._received: dict[tuple[Work, str], int] = {}
        self._paid: dict[tuple[str, int], int] = {}
        self._started: dict[Work, int] = {}
        # These tables hold each change of their fact, so that a restore can undo it.
        self._stored: _Changes[tuple[Work, str]] = _Changes()  # the cluster must have the result of this step
        self._succeeded: _Changes[Work] = _Changes()
        self._left_effects: _Changes[Work] = _Changes()  # its last success had effects not done, so it may be retried
        self._owed: _Changes[Work] = _Changes()  # the work was accepted, and must succeed or be held

    def _violation(self, kind: str, who: str, text: str) -> None:
        self._world.checkers.violation(kind, who, text)

    # ---- the log

    def on_apply(self, host: str, index: int, batch: list[Applied], machine: Machine) -> None:
        self._index = index
        for _, request, result, events in batch:
            if isinstance(request.command, RetryOccurrence) and isinstance(result, StepsDropped) and events:
                self._note_drop(machine, request.command)
            if isinstance(request.command, SaveStep) and request.command.not_stored:
                self._not_stored.add((request.command.run, request.command.detail))
                self._world.reach("step not stored")
            for event in events:
                self._on_event(host, event)
                is_begun = event.kind is Kind.RECORD_BEGUN
                record = machine.live_record(event.tenant, event.subject) if is_begun else None
                if record is not None and record.first_key:
                    whose = "its own" if record.first_key == record.key else "another occurrence's"
                    self._world.reach(f"effect follows {whose} first try")
        # A new step evicts others at once. History that cannot be sealed gives way in any later entry.
        losses = dict(machine._steps.losses)
        has_new_loss = any(self._losses.get(key) != loss for key, loss in losses.items())
        self._losses = losses
        if has_new_loss or any(isinstance(request.command, SaveStep) for _, request, _, _ in batch):
            self._note_evictions(machine, [event for *_, events in batch for event in events])

    def _on_event(self, host: str, event: Event) -> None:
        work = Work.of(event.subject, event.due_ms, event.sequence)
        if event.kind is Kind.RUN_ASSIGNED:
            self._runs[event.run] = work
            self._active_runs.add(event.run)
            self._started.setdefault(work, self._index)
            if self.has_succeeded(work):
                self._violation("ran-after-success", host, f"{work} gets run {event.run}")
        elif event.kind is Kind.RUN_ENDED:
            self._active_runs.discard(event.run)
            self._ended_runs[event.run] = event.cause
        elif event.kind is Kind.OCCURRENCE_ENDED:
            self._on_ended(host, work, event.cause, event.reason)
        elif event.kind in (Kind.OCCURRENCE_CREATED, Kind.OCCURRENCE_RESOLVED) and event.cause in _ACCEPTS:
            self._world.reach(f"accepted: {event.cause}")
            self._owed.set(work, self._index, True)
            if event.cause == "retry" and self._left_effects.holds(work):
                self._world.reach("success with effects not done retried")
                self._succeeded.set(work, self._index, False)
        elif event.kind is Kind.OCCURRENCE_RESOLVED and event.cause == "failed":
            self._owed.set(work, self._index, False)  # The operator has given it up.

    def _on_ended(self, host: str, work: Work, outcome: str, reason: str) -> None:
        self._world.reach(f"occurrence {outcome}")
        # A due time that has failed, timed out or lost too many workers may leave the history before anyone retries it.
        # A trigger may not.
        is_at_limit = reason.startswith(("timeout", "holder_lost: workers lost too often"))
        has_failed = outcome == "failed" or (outcome == "unknown" and is_at_limit)
        if outcome == "succeeded" or (has_failed and work.job == SCHEDULED):
            self._owed.set(work, self._index, False)
        if outcome == "succeeded":
            self._succeeded.set(work, self._index, True)
            self._left_effects.set(work, self._index, "effects_not_done" in reason)
            if missing := [name for name in work.effects if not self.has_received(work, name)]:
                self._violation("effect-never", host, f"{work} has succeeded without {missing}")

    def _note_evictions(self, machine: Machine, events: list[Event]) -> None:
        """Excuse the steps whose eviction the cluster reports, if their work had ended at some point of this entry."""
        rows = [row for job in (SCHEDULED, TRIGGERED) for row in machine.occurrences(TENANT, job, None, 1_000)]
        unfinished = {Work.of(row.job, row.due_ms, row.sequence) for row in rows if row.state in UNFINISHED}
        unfinished -= {Work.of(each.subject, each.due_ms, each.sequence) for each in events if each.cause in _ACCEPTS}
        for row in rows:
            work = Work.of(row.job, row.due_ms, row.sequence)
            if work not in unfinished and machine.loss_of(progress_key(row)) and not machine.steps_of(row):
                for name in work.effects:
                    if self._stored.holds((work, name)):
                        self._world.reach("step evicted")
                        self._stored.set((work, name), self._index, False)

    def _note_drop(self, machine: Machine, retry: RetryOccurrence) -> None:
        """Excuse the steps that an operator has dropped."""
        work = Work.of(retry.job, retry.due_ms, retry.sequence)
        row = machine.occurrence(TENANT, retry.job, retry.due_ms, retry.sequence)
        kept = {step.detail for step in machine.steps_of(row).values()} if row is not None else set()
        for name in (name for name in work.effects if name not in kept):
            self._world.reach("step dropped after its effect" if self.has_received(work, name) else "step dropped")
            self._stored.set((work, name), self._index, False)

    def on_restore(self, index: int) -> None:
        """Expect a cluster that knows the log up to ``index``."""
        self._index = index
        self._active_runs.clear()
        self._unrecorded |= {work for (work, _), since in self._received.items() if since >= index}
        self._paid = _until(self._paid, index - 1)  # A new occurrence may repeat what the backup lacks.
        self._received = dict.fromkeys(self._received, 0)
        self._started = _until(self._started, index)
        self._succeeded.undo_after(index)
        self._left_effects.undo_after(index)
        self._stored_at_loss = dict.fromkeys(self._runs, frozenset(self._stored.list_true())) | self._stored_at_loss
        self._stored.undo_after(index)
        self._owed.undo_after(index)

    def has_started(self, work: Work) -> bool:
        """Return whether the log of the present cluster has a run of this work."""
        return work in self._started

    def has_succeeded(self, work: Work) -> bool:
        """Return whether the log of the present cluster has a success of this work."""
        return self._succeeded.holds(work)

    # ---- effects

    def on_handler_started(self, work: Work, release: int) -> None:
        has_effects = any(self.has_received(work, name) for name in work.effects)
        if self._first_releases.setdefault(work, release) != release and has_effects:
            self._world.reach("changed handler continues work that has effects")

    def on_effect_started(self, agent: str, run: str, name: str) -> None:
        if run in self._ended_runs:
            text = f"{name} of {self._runs[run]} starts in run {run}, which has ended ({self._ended_runs[run]})"
            self._violation("effect-after-end", agent, text)

    def receive(self, agent: str, run: str, name: str) -> None:
        work = self._runs[run]
        self._world.note(agent, f"the receiver gets {name} of {work}")
        if name in PAYMENTS:
            self._pay(agent, run, work)
        if self.has_received(work, name):
            self._violation("effect-twice", agent, f"the receiver gets {name} of {work} again")
        self._received[work, name] = self._index
        if run not in self._active_runs:  # The agent has not yet noticed that its cluster is lost.
            self._unrecorded.add(work)

    def _pay(self, agent: str, run: str, work: Work) -> None:
        self._ever_paid.add((work.job, work.invoice))
        if run not in self._active_runs:
            return
        if (work.job, work.invoice) in self._paid:
            self._violation("effect-twice", agent, f"{work} pays invoice {work.invoice} again")
        self._paid[work.job, work.invoice] = self._index

    def on_payment_returned(self, agent: str, work: Work) -> None:
        if not self.is_paid(work):
            self._violation("effect-never", agent, f"{work} takes the unpaid invoice {work.invoice} for paid")
        elif not any(self.has_received(work, name) for name in PAYMENTS):
            self._world.reach("payment of another occurrence reused")

    def is_paid(self, work: Work) -> bool:
        return (work.job, work.invoice) in self._ever_paid

    def has_received(self, work: Work, name: str) -> bool:
        return (work, name) in self._received

    def did_nothing_since_backup(self, work: Work) -> bool:
        return work not in self._unrecorded

    # ---- steps

    def on_step_paid(self, agent: str, run: str, name: str) -> None:
        work = self._runs[run]
        at_loss = self._stored_at_loss.get(run)
        # A run of a lost cluster can continue for a moment, and knows nothing of what the backup has.
        if self._stored.holds((work, name)) if at_loss is None else (work, name) in at_loss:
            self._violation("step-twice", agent, f"the draft for {name} of {work} is paid for again in run {run}")
        elif self._stored.was_withdrawn((work, name)):
            self._world.reach("step paid again after an eviction")

    def on_step_returned(self, run: str, name: str) -> None:
        if run in self._active_runs and (run, name) not in self._not_stored:
            self._stored.set((self._runs[run], name), self._index, True)

    # ---- the end

    def check_end(self, held: Iterable[Work]) -> None:
        if dropped := sorted(set(self._owed.list_true()).difference(held, self._succeeded.list_true())):
            self._violation("accepted-dropped", "world", f"neither done nor held: {', '.join(map(str, dropped))}")


class _Changes(Generic[K]):
    """Facts that become true and false at log indexes. A fact starts as false."""

    def __init__(self) -> None:
        self._changes: dict[K, list[tuple[int, bool]]] = {}

    def set(self, fact: K, index: int, value: bool) -> None:
        self._changes.setdefault(fact, []).append((index, value))

    def holds(self, fact: K) -> bool:
        return bool(self._changes.get(fact)) and self._changes[fact][-1][1]

    def was_withdrawn(self, fact: K) -> bool:
        return bool(self._changes.get(fact)) and not self.holds(fact)

    def list_true(self) -> list[K]:
        return [fact for fact in self._changes if self.holds(fact)]

    def undo_after(self, index: int) -> None:
        for changes in self._changes.values():
            changes[:] = [change for change in changes if change[0] <= index]


def _until(facts: dict[K, int], index: int) -> dict[K, int]:
    return {fact: since for fact, since in facts.items() if since <= index}
