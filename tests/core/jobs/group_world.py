"""A job whose triggers are named by their group and a number, such as a1. Those that start with _ have no group."""

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Decision, Retry
from sidecar.core.kernel.levels import LEVEL
from tests.core.job_world import EPOCH_MS, WHO, World

ONCE = Retry(attempts_max=1)
PAUSE = c.SwitchMode.PAUSE
DRAIN = c.SwitchMode.DRAIN
KILL = c.SwitchMode.KILL


class Tickets(World):
    def __init__(self, names="", slots=4, **spec):
        super().__init__(**{"level": LEVEL, **spec})
        self.slots = slots
        self.accepted = {}
        self.rejoin()
        self.send(names)

    def rejoin(self):
        self.leave()
        self.session = self.join(slots=self.slots, follows_paths=True)

    def send(self, names):
        """Trigger each name, and return the last answer."""
        for name in names.split():
            answer = self.trigger(payload=name.encode(), group=name[0].strip("_"), key=name)
            if hasattr(answer, "sequence"):
                self.accepted[name] = answer
        return self.created if names else None

    def __getitem__(self, name):
        self.created = self.accepted[name]
        return self

    def running(self):
        return " ".join(name for name in self.accepted if self[name].row and self.row.state is State.RUNNING)

    def finish(self):
        """Let every run succeed until none starts, and return their names in order."""
        order = []
        self.wait(20_000)
        while names := self.running().split():
            for name in names:
                self[name].complete()
            order += names
            self.wait(20_000)
        return " ".join(order)

    def resolve(self, resolution):
        row = self.row
        where = {"tenant": "t", "job": "j", "due_ms": row.due_ms, "sequence": row.sequence, "attempt": row.attempt}
        return self.do(c.ResolveOccurrence(**where, resolution=resolution, **WHO))

    def give_up(self):
        return self.resolve(c.OccurrenceResolution.FAILED)

    def decide(self, decision=Decision.APPROVE):
        self.do(c.DecideApproval(tenant="t", approval=self.row.question.approval, decision=decision, **WHO))

    def leave_in_doubt(self):
        self.effect("pay", in_doubt=True)
        self.fail()

    def ask(self):
        self.fail(actions=(c.ActionRequest("k", "pay", "{}"),))

    def defer(self, delay_ms=3_600_000):
        self.fail(not_now=True, retry_after_ms=delay_ms)

    def become_due(self):
        job = self.machine.job("t", "j")
        wall_ms = EPOCH_MS + self.now_ms + 1
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": wall_ms, "next_due_ms": 0}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", due=(c.Due(wall_ms),), **at),)))
        return self.machine.occurrence("t", "j", wall_ms, 0)

    @property
    def stopped(self):
        return self.machine.count_stopped("t", "j")

    @property
    def is_empty(self):
        index = self.machine._occurrences.by_job.get(("t", "j"))
        return index is None or not (index.groups.queues or index.groups.active)
