"""A world of replicas that succeed or fail, for the tests of backoff."""

from chaos.sim.checkers.twin import Twins
from sidecar.core import commands as c
from sidecar.core.jobs.specification import Overlap, Retry, Schedule, ScheduleKind
from tests.core.job_world import EPOCH_MS, WHO, World

BLOCKED = c.ReportedStall(c.StallCause.BLOCKED_LOOP)


class Fleet(World):
    """Two replicas of ``j*``. ``good`` has one slot and is busy. ``sick`` has two, and also serves ``other``."""

    twins = None

    def __init__(self, level=6, attempts=1):
        super().__init__(level=level)
        retry = Retry(attempts_max=attempts, initial_ms=100, max_ms=100, jitter_percent=0)
        self.spec = {"overlap": Overlap.ALLOW, "concurrent_max": 50, "retry": retry, "timeout_ms": 36_000_000}
        for name in ("j", "j2", "other"):
            self.define(name, **self.spec)
        self.good = self.session
        self.serve(self.good, jobs=("j*",))
        self.add()
        self.sick = self.join(jobs=("j*", "other"), slots=2)

    def do(self, command, by=None):
        self.twins = self.twins or Twins(self.machine)
        self.now_ms += 1
        stamp, request = c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command)
        result, events = self.machine.apply(stamp, request)
        self.twins.follow(stamp, request, result, events)
        if isinstance(command, c.FailRun):
            self.twins.restart()
        return result

    def add(self, name="j", count=1):
        for _ in range(count):
            self.do(c.TriggerJob(tenant="t", name=name, **WHO))

    def add_due(self, name):
        job = self.machine.job("t", name)
        wall_ms = EPOCH_MS + self.now_ms + 1
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": wall_ms, "next_due_ms": 0}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name=name, due=(c.Due(wall_ms),), **at),)))

    def define_scheduled(self, name, deadline_ms):
        schedule = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=60_000)
        self.define(name, **self.spec, schedule=schedule, starting_deadline_ms=deadline_ms)

    def runs(self, session=None):
        return self.machine._runs.of_session(session or self.sick)

    def end(self, session=None, *, succeeds=False, **how):
        run = self.runs(session)[0]
        holder = {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}
        self.do(c.CompleteRun(**holder) if succeeds else c.FailRun(**holder, error="full", **{"retryable": True} | how))

    def sicken(self, **how):
        for name in ("j", "j2", "j"):
            self.add(name)
            self.end(**how)
        return self

    def wait_for_run(self):
        """Tick only when the machine asks for it. Return the seconds until the sick replica has a run."""
        start_ms = self.now_ms
        while not self.runs():
            self.wait(self.machine.next_deadline_ms() - self.now_ms - 1)
        return round((self.now_ms - start_ms) / 1_000)

    def claim(self, session):
        return self.do(c.ClaimRun(tenant="t", session=session, jobs=("j*", "other"))).run

    def stall(self, session, *stalls):
        self.do(c.ReportStalls(tenant="t", session=session, stalls=stalls))

    @property
    def blamed(self):
        return [row.session for row in self.machine.failing_replicas(("t",))]


def beside_an_export(level=7, attempts=2):
    """The other replica has succeeded at the handler, and is now busy with another one."""
    fleet = Fleet(level, attempts)
    fleet.end(fleet.good, succeeds=True)
    fleet.define("export", **fleet.spec)
    fleet.serve(fleet.good, jobs=("j*", "export"))
    fleet.add("export")
    return fleet.sicken()


def in_second_pause():
    """Two last retries wait, and 20 seconds of the pause are left."""
    fleet = beside_an_export(8)
    fleet.wait_for_run()
    fleet.end()
    fleet.wait(10_000)
    assert not fleet.runs()
    return fleet
