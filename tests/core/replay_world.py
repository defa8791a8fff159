"""A state machine at feature level 5 whose job runs several occurrences at once. ``created`` selects one of them."""

from sidecar.core import commands as c
from sidecar.core.jobs.specification import Decision, Overlap
from tests.core.job_world import WHO, World

REJECTED = {"retryable": True, "rejected": True}
IN_DOUBT = {"retryable": False, "in_doubt": True}
KEYED = {"decorated": True, "key_definition": "id"}


class ReplayWorld(World):
    def __init__(self, level=5, **options):
        super().__init__(level=level, **{"overlap": Overlap.ALLOW, "concurrent_max": 9} | options)
        self.first = self.trigger(payload=b"input")

    def join(self, plain_keys=True, **options):
        return super().join(plain_keys, follows_paths=True, slots=9)

    def pass_time(self, ms):
        self.leave()
        self.wait(ms)
        self.session = self.join()

    def restore(self):
        super().restore()
        self.clear(self.machine.effective_switch("t", "j").switch, tenant="")

    def record(self, name):
        return self.machine.record("t", self.key(name))

    def end(self, name, result=b"", **failure):
        about = {"tenant": "t", "key": self.key(name), "session": self.session, "attempt": self.record(name).attempt}
        self.do(c.FailRecord(**about, **failure) if failure else c.CompleteRecord(**about, result=result))

    def perform(self, name, **placement):
        self.begin(name, **placement)
        self.end(name, b"receipt")

    def page(self, number, content):
        return self.do(c.SaveStep(**self.holder, key=f"page-{number}", result=content, journal_page=number))

    @property
    def pages(self):
        return [each.result for each in self.machine.journal_of(self.row).values()]

    def ask(self, *names, arguments="{}", job_scope=False):
        requests = (c.ActionRequest(name + arguments, name, arguments, self.key(name), job_scope) for name in names)
        self.fail(actions=tuple(requests))

    def decide(self, decision=Decision.APPROVE):
        self.do(c.DecideApproval(tenant="t", approval=self.row.question.approval, decision=decision, **WHO))

    def resolve(self, resolution):
        row = self.row
        where = {"tenant": "t", "job": "j", "due_ms": row.due_ms, "sequence": row.sequence, "attempt": row.attempt}
        return self.do(c.ResolveOccurrence(**where, resolution=resolution, **WHO))
