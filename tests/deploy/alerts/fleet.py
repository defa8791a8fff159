"""Real nodes in virtual time: consensus, core, scheduler and collectors. Disks, network and the agent are fake."""

from types import SimpleNamespace

from sidecar.config.settings import Settings
from sidecar.consensus.connection import TransportCounters
from sidecar.consensus.files import DiskSpace
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.core import commands as c
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel.field_bounds import TTL_MAX_MS
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine
from sidecar.duties.levels import Levels
from sidecar.duties.scheduler import Scheduler, SchedulerSettings
from sidecar.duties.vitals import VitalsDuty
from sidecar.observability.metrics import Metrics
from sidecar.proposer import Failed, Proposer, ProposerSettings
from sidecar.server.sampler import Sampler
from sidecar.services.runtime import Runtime
from tests.consensus.harness import Cluster
from tests.core.job_specs import MANUAL
from tests.core.job_world import WHO
from tests.deploy.alerts.recording import Recording
from tests.support.proposing import NEVER, ProposingHost

MINUTE_MS = 60_000
STEP_S = 5
JOB = "ann's $bill"  # Commands must quote it for a shell.
RUNBOOK = "https://r.example/bill"
INFLIGHT_MAX = 50

SCENARIOS = {}


def scenario(*alerts, nodes=1, beyond_cap=False):
    """Register a scenario that makes these alerts fire. With ``beyond_cap``, it also runs without series per job."""

    def register(function):
        names = {f"Tenure{each}" for each in alerts}
        SCENARIOS[function.__name__] = (function, names, nodes, True)
        if beyond_cap:
            SCENARIOS[f"{function.__name__}_beyond_cap"] = (function, names, nodes, False)
        return function

    return register


def every(minutes):
    return Schedule(kind=ScheduleKind.INTERVAL, interval_ms=minutes * MINUTE_MS)


class Voter(ProposingHost):
    free_bytes = 10 << 30
    sync_s = 0.001
    certificates = ()
    changes = ()  # of the settings, from the next start on

    def boot(self):
        fleet = self.cluster
        self.databases = SqliteDatabases(fleet.directory / self.name)
        self.metrics = Metrics()
        self.machine = Machine()
        tuning = ProposerSettings(inflight_max=INFLIGHT_MAX, compare_ms=MINUTE_MS)
        proposer = self.proposer = Proposer(
            self.machine, self.clock, self.name, self.store.incarnation, settings=tuning, observer=self.metrics
        )
        self.poll_s = NEVER
        node = self.boot_with(proposer, {})
        proposer.attach(node, self._wake, self._schedule)
        self.scheduler = Scheduler(proposer, node, self.clock, SchedulerSettings(nodes=len(fleet.names)))
        self.scheduler.attach(lambda when_s: None)
        self.settings = Settings(
            node_id=self.name,
            data_dir=fleet.directory,
            tenants=("default", "t"),
            metrics_jobs_max=1_000 if fleet.has_series else 1,
            **dict(self.changes),
        )
        hub = SimpleNamespace(count=0)  # A real one needs an event loop.
        duties = (self.scheduler, Levels(proposer, node, self.clock, 0), VitalsDuty(node, self.clock))
        self.runtime = Runtime(self.settings, self.clock, node, proposer, hub, *duties, metrics=self.metrics)
        self.sampler = Sampler(self.runtime, self.store, TransportCounters(), self._disk, self.certificates)

    def _disk(self):
        return DiskSpace(self.free_bytes, 20 << 30, self.free_bytes < self.settings.disk_reserve_bytes)

    def cycle(self):
        before = self.node.status().last_index
        super().cycle()
        if self.node.status().last_index != before:
            self.metrics.cycle_done(self.sync_s, self.sync_s)


class Fleet(Cluster):
    """Tenant "t" starts with one agent and two healthy jobs. The second must not hide the problem of a later job."""

    def __init__(self, directory, nodes=1, has_series=True):
        timeouts = {"heartbeat_ms": 5_000, "election_min_ms": 16_000, "election_max_ms": 24_000}
        super().__init__(nodes, boot=False, level=LEVEL, **timeouts)
        self.directory = directory
        self.has_series = has_series
        self.recording = Recording()
        self.scrapes = 0
        self.handlers = {}  # By default, a run succeeds.
        self.agents = []
        self.clock.now_s = self.clock.wall_offset_ms = 0
        self.hosts = {name: Voter(self, name) for name in self.names}
        for name in self.names:
            self.restart(name)
        self.wait(1)
        self.do(c.SetLevel(level=LEVEL, release=RELEASES[LEVEL], actor="ann"))
        self.do(c.SetClusterName(cluster="test"))
        self.join("healthy*")
        for name in ("healthy-1", "healthy-2"):
            self.define(name, every(2), owner="mail", expected_within_ms=10 * MINUTE_MS)
        self.wait(1)

    @property
    def machine(self):
        return self.leader().machine

    def do(self, command):
        call = self.leader().submit(command)
        self.run_until(lambda: call.done)
        assert not isinstance(call.result, Rejected | Failed), call.result
        return call.result

    # ---- time

    def wait(self, scrapes):
        """Let the cluster and its agents work. Each scrape takes a minute; wall clocks skip any further interval."""
        for _ in range(scrapes):
            self.clock.wall_offset_ms += self.recording.interval_s * 1_000 - MINUTE_MS
            for second in range(STEP_S, 61, STEP_S):
                self.clock.now_s = max(self.clock.now_s, self.scrapes * 60 + second)
                self.work()
            self.scrapes += 1
            self.log.clear()
            for host in self.running():
                host.scheduler.poll()
                host.sampler.check_disk()
                host.sampler.check_certificates()
                list(host.metrics.refresh())
                self.recording.add(self.scrapes, host.name, host.metrics.registry)

    def work(self):
        self.settle()
        for host in self.running():
            host.scheduler.poll()
        self.settle()
        for host in self.running():
            for session in self.agents if host.node.is_leader() else ():
                for run in host.machine.session_runs(session):
                    holder = {"tenant": "t", "session": session, "run": run.run, "token": run.token}
                    host.submit(self.handlers.get(run.job, c.CompleteRun)(**holder))
                    self.settle()

    def expect(self, *alerts, after):
        """Wait for ``after`` scrapes. Exactly these alerts must fire then."""
        self.wait(after)
        self.recording.expected[self.scrapes] = alerts

    # ---- agents and operators

    def join(self, *jobs):
        session = self.do(c.OpenSession(tenant="t", suffix="x", ttl_ms=TTL_MAX_MS, connection="c", node="n1")).session
        self.do(c.ServeJobs(tenant="t", session=session, jobs=jobs or (JOB,), slots=200, plain_keys=True))
        self.agents.append(session)
        return session

    def leave(self, session):
        self.agents.remove(session)
        self.do(c.CloseSession(tenant="t", session=session))

    def define(self, name=JOB, schedule=MANUAL, owner="billing", **options):
        spec = JobSpec(owner=owner, runbook_url=RUNBOOK, schedule=schedule, **options)
        self.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name=name, spec=spec),), actor="ann"))
        self.work()

    def remind(self, name, after_ms=1_000):
        self.define(name, Schedule(kind=ScheduleKind.ONCE, after_ms=after_ms), remove_when_over=True)

    def trigger(self, name=JOB):
        """Return the fields that name the new occurrence in a command."""
        created = self.do(c.TriggerJob(tenant="t", name=name, payload=b"{}", **WHO))
        return {"tenant": "t", "job": name, "due_ms": created.due_ms, "sequence": created.sequence, **WHO}

    def delete(self, name=JOB):
        self.do(c.DeleteJob(tenant="t", name=name, **WHO))

    def pause(self, name=JOB):
        self.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant="t", job=name, **WHO))

    def resume(self, name=JOB):
        self.do(c.ClearSwitch(tenant="t", switch=self.machine.effective_switch("t", name).switch, **WHO))
