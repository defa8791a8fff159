"""The leader's delivery of notifications on one state machine, in virtual time."""

from __future__ import annotations

from sidecar.core import commands as c
from sidecar.core.kernel.results import Rejected
from sidecar.duties.notifier import Notifier
from sidecar.duties.webhooks import Attempt
from tests.core.derived import check_derived, restored
from tests.core.job_world import EPOCH_MS, WHO, World


class Notifying(World):
    """Acts as the task's proposer, node and clock. ``answer`` returns each message's result, or None for no answer."""

    def __init__(self, level=3, epoch_ms=EPOCH_MS, **spec):
        self.epoch_ms = epoch_ms
        self.tried = []
        self.delivered = []
        self.unanswered = []
        self.answer = lambda message: Attempt()
        super().__init__(level=level, **spec)
        self.leave()
        self.change_leader()

    def do(self, command, by=None):
        """Apply a command without World's copy from a snapshot, which is too slow for hundreds of jobs."""
        stamp = c.Stamp(self.now_ms, self.wall_ms())
        result, _ = self.machine.apply(stamp, c.Request(command=command, by=by))
        assert not isinstance(result, Rejected), result
        return result

    def change_leader(self):
        check_derived(self.machine)
        self.machine = restored(self.machine)
        self.duty = Notifier(self, self, self, self._send, "https://tenure.test", "test")

    def run(self, seconds, step_ms=250):
        for _ in range(int(seconds * 1_000 / step_ms)):
            self.now_ms += step_ms
            self.duty.poll()

    def end(self, name="j", error="", *, hold=False):
        """Run a job once, and return the trigger. It fails if an error is given, and ``hold`` adds a doubt to that."""
        self.now_ms += 1
        session = self.do(c.OpenSession(tenant="t", suffix="x", connection="c", node="n1")).session
        self.do(c.ServeJobs(tenant="t", session=session, jobs=(name,), slots=1))
        created = self.do(c.TriggerJob(tenant="t", name=name, **WHO))
        run = self.machine.run(self.machine.occurrence("t", name, created.due_ms, created.sequence).run)
        holder = {"tenant": "t", "session": session, "run": run.run, "token": run.token}
        if hold:
            effect = {"tenant": "t", "session": session, "key": f"{self.machine.idempotency_key(run)}-send"}
            self.do(c.BeginRecord(**effect, owner_loss=c.OwnerLoss.UNKNOWN))
            self.do(c.FailRecord(**effect, attempt=1, retryable=False, in_doubt=True))
        self.do(c.FailRun(**holder, error=error, retryable=False) if error else c.CompleteRun(**holder))
        self.leave(session)
        return created

    def _send(self, message, done):
        self.tried.append(message)
        attempt = self.answer(message)
        if attempt is None:
            self.unanswered.append(done)
            return
        if not attempt.error:
            self.delivered.append(message)
        done(attempt)

    def submit(self, command, done, **_):
        done(self.do(command))

    def is_current_leader(self):
        return True

    def cluster_now_ms(self):
        return self.now_ms

    def monotonic_s(self):
        return self.now_ms / 1_000

    def wall_ms(self):
        return self.epoch_ms + self.now_ms
