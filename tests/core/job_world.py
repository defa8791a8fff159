"""A state machine with one job and one worker, for directed tests."""

import os

from chaos.sim.checkers.twin import Twins
from sidecar.core import commands as c
from sidecar.core.coordination.restored import Restored
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import RELEASES
from sidecar.core.machine import Machine
from tests.core.invariants import check_occurrences

DAY_MS = 86_400_000
EPOCH_MS = 1_800_000_000_000  # the wall time at cluster time 0
WHO = {"actor": "ann", "reason": "test"}
AGENT = Author(identity="bot", role=Role.AGENT, address="", call="Test", object="j")
# Twins take nine tenths of a command's time. So `make test` leaves them to the lanes, which repeat its tests.
HAS_TWINS = not os.environ.get("WITHOUT_TWINS")


class World:
    """A cluster with one job and one worker. Every command is also applied to a twin made from a snapshot."""

    followed = None
    clock_error_ms = 0

    def __init__(self, limits=None, level=3, **spec):
        self.machine = Machine()
        self.now_ms = 1_000
        self.upgrade(level)
        self.do(c.SetLimits(limits=limits or c.Limits()))
        self.do(c.SetClusterName(cluster="test"))
        self.define(**spec)
        self.session = self.join(plain_keys=level >= 3, follows_paths=level >= 4)

    def upgrade(self, level=3):
        self.do(c.SetLevel(level=level, release=RELEASES[level], actor="ann"))

    def define(self, name="j", **spec):
        spec.setdefault("schedule", Schedule(kind=ScheduleKind.MANUAL))
        job = JobSpec(owner="a", runbook_url="https://a.example", **spec)
        return self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name=name, spec=job),), actor="ann"))

    def delete(self, tenant="t", name="j"):
        """Delete a job. The scheduler must first have caught up with it."""
        job = self.machine.job(tenant, name)
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": job.settled_ms}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant=tenant, name=name, next_due_ms=0, **at),)))
        self.do(c.DeleteJob(tenant=tenant, name=name, **WHO))
        assert self.machine.job(tenant, name) is None

    def do(self, command, by=None, key=None):
        self.now_ms += 1
        stamp = c.Stamp(self.now_ms, EPOCH_MS + self.now_ms + self.clock_error_ms)
        request = c.Request(command=command, by=by, key=key)
        result = self._apply_with_twins(stamp, request) if HAS_TWINS else self.machine.apply(stamp, request)[0]
        check_occurrences(self.machine)
        return result

    def _apply_with_twins(self, stamp, request):
        if self.followed != (self.machine, self.machine.digest()):  # The state has changed outside this method.
            self.twins = Twins(self.machine, twins_max=1)
            self.twins.restart()
        result, events = self.machine.apply(stamp, request)
        self.twins.follow(stamp, request, result, events)
        self.twins.restart()
        self.followed = (self.machine, self.machine.digest())
        return result

    def wait(self, ms):
        self.now_ms += ms
        self.do(c.Tick())

    def join(self, plain_keys=True, **options):
        opened = self.do(
            c.OpenSession(tenant="t", suffix="x", ttl_ms=field_bounds.TTL_MAX_MS, connection="c", node="n1")
        )
        self.serve(opened.session, plain_keys=plain_keys, **options)
        return opened.session

    def serve(self, session, **options):
        self.do(c.ServeJobs(**{"tenant": "t", "session": session, "jobs": ("j",), "slots": 1, **options}))

    def leave(self, session=None):
        self.do(c.CloseSession(tenant="t", session=session or self.session))

    def trigger(self, **options):
        self.created = self.do(c.TriggerJob(tenant="t", name="j", **WHO, **options))
        return self.created

    def retry(self, by=None, **options):
        where = {"tenant": "t", "job": "j", "due_ms": self.created.due_ms, "sequence": self.created.sequence}
        return self.do(c.RetryOccurrence(**where, **WHO, **options), by)

    def cancel(self):
        where = {"tenant": "t", "job": "j", "due_ms": self.created.due_ms, "sequence": self.created.sequence}
        return self.do(c.CancelOccurrence(**where, **WHO))

    def clear(self, switch, tenant="t"):
        return self.do(c.ClearSwitch(tenant=tenant, switch=switch, **WHO))

    def restore(self):
        self.machine.mark_restored(Restored("ann", "restored"))
        self.wait(1)
        self.session = self.join()

    @property
    def row(self):
        return self.machine.occurrence("t", "j", self.created.due_ms, self.created.sequence)

    @property
    def outcome(self):
        return self.row.state, self.row.reason, self.row.held

    @property
    def holder(self):
        run = self.machine.run(self.row.run)
        return {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}

    def key(self, name):
        return f"{self.machine.idempotency_key(self.row)}-{name}"

    def begin(self, name, **placement):
        about = {"tenant": "t", "key": self.key(name), "session": self.session}
        return self.do(c.BeginRecord(**about, owner_loss=c.OwnerLoss.UNKNOWN, placement=c.Placement(**placement)))

    def effect(self, name, **failure):
        about = {"tenant": "t", "key": self.key(name), "session": self.session, "attempt": self.begin(name).attempt}
        self.do(c.FailRecord(**about, retryable=False, **failure) if failure else c.CompleteRecord(**about))

    def settle(self, name, resolution=c.Resolution.RETRY, **more):
        attempt = self.machine.record("t", self.key(name)).attempt
        self.do(c.ResolveRecord(tenant="t", key=self.key(name), attempt=attempt, resolution=resolution, **WHO | more))

    def complete(self):
        self.do(c.CompleteRun(**self.holder))

    def fail(self, **how):
        self.do(c.FailRun(**self.holder, error="no", **{"retryable": True, **how}))

    def step(self, key, result):
        return self.do(c.SaveStep(**self.holder, key=key, result=result))

    def switch(self, mode):
        return self.do(c.SetSwitch(mode=mode, tenant="t", job="j", **WHO)).switch

    def resume(self):
        row = self.row
        retry = c.OccurrenceResolution.RETRY
        where = {"tenant": "t", "job": "j", "due_ms": row.due_ms, "sequence": row.sequence, "attempt": row.attempt}
        self.do(c.ResolveOccurrence(**where, resolution=retry, **WHO))
