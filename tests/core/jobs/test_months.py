"""Six months of use in virtual time, with default limits. Once retention has set in, nothing grows or slows down."""

import gc
import sys
from types import FunctionType, ModuleType

import pytest

from sidecar.core import commands as c
from sidecar.core.extensions.access import audit
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.jobs import repeats
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Decision, Retry, Schedule, ScheduleKind
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Rejected
from tests.core.derived import check_derived, restored
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO, World
from tests.support.call_counts import count_lines

ROUNDS = 4  # per day
ROUND_MS = DAY_MS // ROUNDS
SETTLED_AFTER_DAYS = 3
ONCE = Retry(attempts_max=1)


class Months(World):
    """Each round has a new session, a new one-shot job, and occurrences that succeed, fail, loop or are held."""

    def __init__(self):
        super().__init__(level=LEVEL)
        self.leave()
        cap = Cap(Unit.USD_MICROS, Window.MONTH, 10**12)
        self.do(c.SetBudget(tenant="t", name="all", spec=BudgetSpec(caps=(cap,), all_jobs=True), actor="ann"))
        self.define("digest", schedule=Schedule(kind=ScheduleKind.INTERVAL, interval_ms=ROUND_MS))
        for name in ("broken", "payout", "support"):
            self.define(name, retry=ONCE)
        self.rounds = 0
        self.held = []

    def define(self, name="j", **spec):
        return super().define(name, estimated_cost_micros=1_000, **spec)

    def do(self, command):
        """Apply a command that must be accepted. Checking a snapshot each time, as ``World`` does, would take hours."""
        self.now_ms += 1
        by = Author("ann", Role.OPERATOR, "here", type(command).__name__) if hasattr(command, "actor") else None
        result, _ = self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command, by=by))
        assert not isinstance(result, Rejected), (command, result)
        return result

    @property
    def row(self):
        return self.machine.occurrence("t", self.job, self.created.due_ms, self.created.sequence)

    def start(self, job):
        self.job = job
        self.created = self.do(c.TriggerJob(tenant="t", name=job, payload=b"order", **WHO))

    def come_due(self, name, due_ms, next_due_ms):
        job = self.machine.job("t", name)
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "due": (c.Due(due_ms),)}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name=name, next_due_ms=next_due_ms, **at),)))
        self.job = name
        self.created = self.machine.occurrence("t", name, due_ms, 0)

    def succeed(self, turns=1):
        for turn in range(turns):
            self.step(self.key(f"turn{turn}"), b"x" * 2_000)
        self.effect("mail")
        self.do(c.CompleteRun(**self.holder, result=b"done", spent=Cost(900, 50)))
        assert self.row.state is State.SUCCEEDED

    def live_round(self):
        self.rounds += 1
        self.now_ms = self.rounds * ROUND_MS
        now_ms = EPOCH_MS + self.now_ms
        reminder = f"reminder-{self.rounds:04}"
        self.define(reminder, schedule=Schedule(kind=ScheduleKind.ONCE, at_ms=now_ms + 5), remove_when_over=True)
        self.session = self.join(jobs=("broken", "digest", "payout", reminder, "support"), follows_paths=True)
        self.wait(10)
        self.come_due(reminder, now_ms + 5, 0)
        self.succeed()
        self.come_due("digest", now_ms, now_ms + ROUND_MS)
        self.succeed()
        self.clear(self.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant="t", job="broken", **WHO)).switch)
        self.start("broken")
        self.step(self.key("draft"), b"x" * 20_000)
        self.fail()
        assert self.row.state is State.FAILED
        self.run_loop()
        self.hold_and_settle()
        self.leave()

    def run_loop(self):
        self.start("support")
        self.fail(actions=(c.ActionRequest(self.key("mail"), "refund", "{}"),))
        (waiting,) = self.machine.approvals({"t"})
        self.do(c.DecideApproval(tenant="t", approval=waiting.question.approval, decision=Decision.APPROVE, **WHO))
        self.succeed(turns=30)

    def hold_and_settle(self):
        self.start("payout")
        self.effect("pay", in_doubt=True)
        self.fail()
        assert self.row.held
        self.held.append(self.created)
        if len(self.held) > SETTLED_AFTER_DAYS * ROUNDS:
            self.created = self.held.pop(0)
            self.settle("pay", c.Resolution.COMPLETED)
            self.succeed()

    def live_until(self, day):
        """Return the size of the snapshot, the memory of the state with its indexes, and the work of the last round."""
        while self.rounds < day * ROUNDS - 1:
            self.live_round()
        lines = count_lines(self.live_round)
        check_derived(self.machine)
        assert restored(self.machine).digest() == self.machine.digest()
        return {
            "snapshot": sum(map(len, self.machine.capture().encode())),
            "memory": size(self.machine),
            "lines": lines,
        }


def size(root):
    seen = {}
    left = [root]
    while left:
        each = left.pop()
        if id(each) not in seen and not isinstance(each, (type, ModuleType, FunctionType)):
            seen[id(each)] = each
            left += gc.get_referents(each)
            left += [getattr(each, name) for name in getattr(each, "__struct_fields__", ())]  # GC may not track these.
    return sum(map(sys.getsizeof, seen.values()))


@pytest.mark.slow
def test_state_and_cost_stay_flat_for_six_months(monkeypatch):
    # The audit log and the traces of deleted jobs are limited by count alone. This workload would fill them in years.
    monkeypatch.setattr(repeats, "BUCKETS", 8)
    monkeypatch.setattr(audit, "PEOPLE_PARTITION_MAX", 500)
    monkeypatch.setattr(audit, "DEFINITIONS_PARTITION_MAX", 100)
    months = Months()
    first, third, sixth = (months.live_until(day) for day in (10, 92, 184))
    assert third["snapshot"] > 1.5 * first["snapshot"], "the figures respond to growth"
    for figure, value in sixth.items():
        assert value <= 1.01 * third[figure], figure
