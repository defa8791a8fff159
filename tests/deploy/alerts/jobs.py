"""Scenarios for the alerts about jobs and elections."""

import shlex
from functools import partial

from sidecar.core import commands as c
from sidecar.core.jobs.specification import HolderLoss, Misfire, Overlap
from sidecar.server.outcome_metrics import OWNERS_MAX
from tests.core.job_world import WHO
from tests.deploy.alerts.fleet import JOB, MINUTE_MS, RUNBOOK, every, scenario
from tests.deploy.alerts.recording import alert

QUOTED = shlex.quote(f"t/{JOB}")
STATUS = "tenure status --tenant t"
RETRY = f"tenure job retry {QUOTED} --reason 'the cause is fixed'"

fail = partial(c.FailRun, error="no", retryable=False)
keep_running = c.DeliverRun


def job_alert(is_named, name, severity, summary, command, search=None, labels=(), **more):
    """``search`` is the command that finds a job without series, unless ``command`` does that too."""
    labels = dict(labels, tenant="t")
    if not is_named:
        more = dict.fromkeys(more, "")
        return alert(name, severity, summary.format("a job of t"), search or command, labels, page="", **more)
    labels |= {"job_name": JOB, "owner": "billing", "runbook_url": RUNBOOK}
    return alert(name, severity, summary.format(f"{JOB} of billing"), command, labels, page=f"job/t/{JOB}", **more)


def list_commands(state):
    return (f"tenure job occurrences {scope} --state {state}" for scope in (QUOTED, "--tenant t --since 1h"))


def missed(is_named):
    return job_alert(
        is_named, "JobMissed", "critical", "{} did not run when it was due", *list_commands("missed"), repair=RETRY
    )


def failed(is_named, outcome="failed"):
    summary, repair = (
        ("{} has failed, retries included", RETRY) if outcome == "failed" else ("{} ended without a known outcome", "")
    )
    return job_alert(
        is_named, "JobFailed", "warning", summary, *list_commands(outcome), {"outcome": outcome}, repair=repair
    )


def late(is_named, waited):
    return job_alert(
        is_named, "JobLate", "warning", f"{{}} has waited {waited} for a run", f"tenure explain {QUOTED}", STATUS
    )


def held(is_named):
    return job_alert(is_named, "JobHeld", "warning", "{} has occurrences held for review", "tenure job held --tenant t")


def succeed_often(fleet, count=150):
    """Give the owner enough successes to keep its objective despite one failure."""
    fleet.define("healthy-busy", overlap=Overlap.ALLOW, concurrent_max=200)
    for _ in range(count):
        fleet.trigger("healthy-busy")


def fail_once(fleet, **options):
    """The job is created and fails between two scrapes."""
    fleet.join()
    fleet.define(**options)
    fleet.handlers[JOB] = fail
    occurrence = fleet.trigger()
    fleet.work()
    fleet.handlers.clear()
    return occurrence


def lose_run(fleet, policy):
    agent = fleet.join()
    fleet.define(on_holder_loss=policy, history_age_ms=MINUTE_MS)
    fleet.handlers[JOB] = keep_running
    occurrence = fleet.trigger()
    fleet.expect(after=1)
    fleet.leave(agent)
    return occurrence


@scenario("JobMissed", beyond_cap=True)
def starting_deadline_passes(fleet):
    succeed_often(fleet)
    agent = fleet.join()
    fleet.define(schedule=every(5), starting_deadline_ms=10_000)
    fleet.expect(after=2)
    fleet.leave(agent)
    fleet.expect(missed(fleet.has_series), after=2)
    fleet.join()
    fleet.do(c.RetryOccurrence(tenant="t", job=JOB, due_ms=5 * MINUTE_MS, sequence=0, **WHO))
    fleet.expect(after=10)


@scenario("Away", "JobMissed", beyond_cap=True)
def cluster_is_down_at_due_time(fleet):
    fleet.delete("healthy-2")
    fleet.define("healthy-1")
    fleet.join()
    fleet.define(schedule=every(10), misfire=Misfire.SKIP, starting_deadline_ms=10_000)
    fleet.expect(after=7)
    fleet.crash("n1")
    fleet.expect(alert("Away", "critical", "no node of Tenure answers Prometheus", "tenure status"), after=3)
    fleet.restart("n1")
    fleet.expect(missed(fleet.has_series), after=1)
    succeed_often(fleet)
    fleet.expect(after=10)


@scenario("JobFailed", nodes=3, beyond_cap=True)
def first_run_fails_and_is_retried(fleet):
    succeed_often(fleet)
    fleet.expect(after=1)
    occurrence = fail_once(fleet)
    fleet.expect(failed(fleet.has_series), after=1)
    fleet.expect(failed(fleet.has_series), after=6)
    fleet.do(c.RetryOccurrence(**occurrence))
    fleet.expect(after=4)
    # A replay of the log must not raise the alert again, and neither must a job that gets its own series.
    fleet.restart(fleet.leader().name)
    fleet.wait(2)
    for name in ("healthy-1", "healthy-2", "healthy-busy"):
        fleet.delete(name)
    fleet.expect(after=3)


@scenario("JobFailed", beyond_cap=True)
def failure_outlasts_history_and_restart_but_not_deletion(fleet):
    fleet.expect(after=1)
    fail_once(fleet, history_age_ms=MINUTE_MS)
    fleet.expect(failed(fleet.has_series), after=3)
    assert not fleet.machine.occurrences("t", JOB, None, 1)
    fleet["n1"].node.take_snapshot(lambda *result: None)
    fleet.wait(1)
    assert fleet["n1"].store.snapshot
    fleet.restart("n1")
    fleet.expect(failed(fleet.has_series), after=1)
    fleet.delete()
    fleet.expect(after=1)


@scenario("JobFailed")
def failed_reminder_gives_way(fleet):
    succeed_often(fleet)
    fleet.do(c.SetLimits(limits=c.Limits(jobs_max=4)))
    fleet.handlers["healthy-once"] = fail
    fleet.expect(after=1)
    fleet.remind("healthy-once", after_ms=0)
    fleet.remind("healthy-next")
    assert fleet.machine.job("t", "healthy-once") is None
    fleet.expect(failed(is_named=False), after=1)
    fleet.expect(after=10)


@scenario("JobFailed", beyond_cap=True)
def unknown_outcome_leaves_nothing_to_settle(fleet):
    lose_run(fleet, HolderLoss.SKIP)
    fleet.expect(failed(fleet.has_series, "unknown"), after=1)
    fleet.expect(after=10)


@scenario("JobHeld", beyond_cap=True)
def hold_is_settled(fleet):
    occurrence = lose_run(fleet, HolderLoss.HOLD_FOR_PERSON)
    fleet.expect(held(fleet.has_series), after=3)
    fleet.do(c.ResolveOccurrence(**occurrence, attempt=1, resolution=c.OccurrenceResolution.FAILED))
    fleet.expect(after=1)


@scenario("GroupsStopped", "JobFailed", "JobHeld", beyond_cap=True)
def stopped_group_is_retried(fleet):
    fleet.expect(after=1)
    succeed_often(fleet)
    fleet.join()
    fleet.define()
    fleet.handlers[JOB] = partial(fail, stops_group=True)
    first, *_ = (fleet.do(c.TriggerJob(tenant="t", name=JOB, payload=b"{}", group="a", **WHO)) for _ in range(3))
    summary = "{} has stopped groups: 1, and events behind their holds: 2"
    repair = f"tenure job retry {QUOTED} --all --state held --reason 'the cause is fixed'"
    stopped = job_alert(
        fleet.has_series, "GroupsStopped", "warning", summary, "tenure job held --tenant t", repair=repair
    )
    fleet.expect(failed(fleet.has_series), held(fleet.has_series), stopped, after=3)
    fleet.handlers.clear()
    fleet.do(c.RetryOccurrence(tenant="t", job=JOB, due_ms=first.due_ms, sequence=first.sequence, **WHO))
    fleet.expect(after=15)


@scenario("KeysInDoubt")
def key_in_doubt_is_settled(fleet):
    fleet.expect(after=1)
    about = {"tenant": "t", "key": "charge/7"}
    session = fleet.join()
    fleet.do(c.BeginRecord(**about, session=session))
    fleet.do(c.FailRecord(**about, session=session, attempt=1, retryable=False, in_doubt=True, error="timed out"))
    texts = ("tenant t has keys in doubt outside jobs", "tenure dedup ls --state unknown --tenant t")
    fleet.expect(alert("KeysInDoubt", "warning", *texts, {"tenant": "t"}, page=""), after=2)
    fleet.do(c.ResolveRecord(**about, attempt=1, resolution=c.Resolution.COMPLETED, actor="ann", reason="checked"))
    fleet.expect(after=1)


@scenario("JobHeld")
def hold_outlasts_its_job(fleet):
    occurrence = lose_run(fleet, HolderLoss.HOLD_FOR_PERSON)
    fleet.delete()
    fleet.expect(held(is_named=False), after=3)
    fleet.define()
    fleet.expect(held(is_named=True), after=1)
    fleet.do(c.ResolveOccurrence(**occurrence, attempt=1, resolution=c.OccurrenceResolution.SUCCEEDED))
    fleet.expect(after=1)


@scenario("JobWithoutWorker", beyond_cap=True)
def agent_is_gone(fleet):
    firing = job_alert(
        fleet.has_series,
        "JobWithoutWorker",
        "critical",
        "no agent works for {}",
        "tenure session ls --tenant t",
        STATUS,
    )
    fleet.define("by-hand")
    fleet.define("paused", every(1))
    fleet.pause("paused")
    fleet.expect(after=4)
    fleet.define(schedule=every(60))
    fleet.expect(after=2)
    fleet.expect(firing, after=1)
    fleet.join()
    fleet.expect(after=1)
    fleet.define("healthy-3", every(60))
    fleet.define(schedule=every(60), selector=(("version", ("2",)),))
    fleet.expect(firing, after=3)
    fleet.delete()
    fleet.expect(after=1)


@scenario("JobLate", beyond_cap=True)
def trigger_waits_behind_deferred_one(fleet):
    agent = fleet.join()
    fleet.define(overlap=Overlap.ALLOW, concurrent_max=2)
    fleet.handlers[JOB] = partial(fail, retryable=True, not_now=True, retry_after_ms=30 * MINUTE_MS)
    fleet.trigger()
    fleet.expect(after=8)
    fleet.leave(agent)
    fleet.trigger()
    fleet.expect(after=4)
    fleet.expect(late(fleet.has_series, "6m 0s"), after=2)
    fleet.handlers.clear()
    fleet.join()
    fleet.expect(after=1)


@scenario("JobLate", beyond_cap=True)
def budget_is_missing(fleet):
    fleet.join()
    fleet.define(budget="misspelled")
    fleet.trigger()
    fleet.expect(after=4)
    fleet.expect(late(fleet.has_series, "6m 0s"), after=2)
    fleet.define()
    fleet.expect(after=1)


@scenario("JobFailed", "JobLate", beyond_cap=True)
def automatic_pause_blocks_work(fleet):
    succeed_often(fleet)
    fleet.expect(after=1)
    fleet.define(pause_after_failures=1)
    fleet.trigger()
    fleet.trigger()
    fleet.handlers[JOB] = fail
    fleet.join()
    fleet.expect(failed(fleet.has_series), after=1)
    fleet.expect(late(fleet.has_series, "11m 0s"), after=10)
    fleet.handlers.clear()
    fleet.resume()
    fleet.expect(after=1)


@scenario("JobNotDoneInTime", beyond_cap=True)
def run_takes_too_long(fleet):
    fleet.join()
    fleet.define(schedule=every(5), expected_within_ms=MINUTE_MS)
    fleet.handlers[JOB] = keep_running
    fleet.expect(after=4)
    summary = "{} should have succeeded 1m 0s ago"
    fleet.expect(
        job_alert(fleet.has_series, "JobNotDoneInTime", "critical", summary, f"tenure explain {QUOTED}", STATUS),
        after=1,
    )
    fleet.pause()
    fleet.expect(after=1)
    fleet.resume()
    fleet.handlers.clear()
    fleet.expect(after=1)


def miss_objective(fleet, owner):
    fleet.expect(after=1)
    fail_once(fleet)
    fleet.trigger()
    fleet.expect(failed(fleet.has_series), after=1)
    summary = f"only 50% of the due times of {owner or 'other owners'} succeeded in a day"
    labels = {"tenant": "t", "owner": owner} if owner else {"tenant": "t"}
    fleet.expect(alert("ObjectiveMissed", "warning", summary, "tenure job ls --tenant t", labels), after=12)
    succeed_often(fleet)
    fleet.expect(after=1)


@scenario("JobFailed", "ObjectiveMissed", beyond_cap=True)
def half_of_the_work_fails(fleet):
    miss_objective(fleet, "billing")


@scenario("JobFailed", "ObjectiveMissed", beyond_cap=True)
def one_of_many_owners_fails(fleet):
    for number in range(OWNERS_MAX):
        fleet.define(f"idle-{number}", owner=f"team-{number}")
    miss_objective(fleet, "billing" if fleet.has_series else "")


def campaign(fleet, session, name="ann's", owner="mail"):
    spec = c.ElectionSpec(owner=owner, runbook_url=RUNBOOK)
    token = fleet.do(c.AcquireLease(tenant="t", name=name, session=session, election=spec)).token
    return partial(c.ReleaseLease, tenant="t", name=name, session=session, token=token)


def unhealthy(problem):
    labels = {"tenant": "t", "election": "ann's", "owner": "mail", "runbook_url": RUNBOOK, "problem": problem}
    summary = f"election ann's of mail: {problem.replace('_', ' ')}"
    command = "tenure lease get --tenant t -- " + shlex.quote("ann's")
    return alert("ElectionUnhealthy", "critical", summary, command, labels, page="election/t/ann's")


@scenario("ElectionUnhealthy", nodes=3)
def election_has_each_problem(fleet):
    agent = fleet.join()
    campaign(fleet, agent)
    campaign(fleet, agent, "ownerless", owner="")
    fleet.expect(after=1)
    stall = c.ReportedStall(cause=c.StallCause.MISSED_HEARTBEAT, lease="ann's")
    fleet.do(c.ReportStalls(tenant="t", session=agent, stalls=(stall,)))
    fleet.expect(unhealthy("stalled"), after=1)
    fleet.leave(agent)
    agent = fleet.join()
    release = campaign(fleet, agent)
    fleet.expect(after=1)

    for _ in range(3):
        fleet.do(release(end=c.TermEnd.FAILED, error="no"))
        release = campaign(fleet, agent)
    fleet.do(release(end=c.TermEnd.FAILED, error="no"))
    fleet.run(20_000, step_ms=5_000)
    campaign(fleet, agent)
    fleet.expect(unhealthy("failing"), after=1)
    fleet.expect(after=2)

    fleet.leave(agent)
    fleet.expect(after=4)
    fleet.expect(unhealthy("no_leader"), after=2)
    fleet.do(c.RetireElection(tenant="t", name="ann's", **WHO))
    fleet.expect(after=1)


@scenario("ElectionUnhealthy", nodes=3)
def family_alerts_as_one(fleet):
    def departed(count):
        labels = {"tenant": "t", "election": "ann's:*", "owner": "mail", "runbook_url": RUNBOOK, "problem": "no_leader"}
        summary = f"{count} in the election family ann's:* of mail: no leader"
        command = "tenure lease ls --tenant t -- " + shlex.quote("ann's:") + " | grep 'no leader'"
        return alert("ElectionUnhealthy", "critical", summary, command, labels, page="")

    agent = fleet.join()
    releases = [campaign(fleet, agent, f"ann's:{number}") for number in range(15)]
    fleet.expect(after=1)
    for release in releases[:3]:
        fleet.do(release())
    fleet.expect(departed(3), after=6)
    fleet.do(c.RetireElection(tenant="t", name="ann's:0", **WHO))
    fleet.expect(departed(2), after=1)
    for name in ("ann's:1", "ann's:2"):
        fleet.do(c.RetireElection(tenant="t", name=name, **WHO))
    fleet.expect(after=1)


@scenario(nodes=3, beyond_cap=True)
def healthy_fleet(fleet):
    fleet.do(c.SetLimits(limits=c.Limits(jobs_max=10, occurrences_max=20)))
    agent = fleet.join()
    campaign(fleet, agent)
    fleet.define(schedule=every(5))
    fleet.handlers[JOB] = keep_running
    fleet.define("healthy-jitter", every(20), jitter_ms=19 * MINUTE_MS)
    fleet.define("healthy-paused", every(1), expected_within_ms=2 * MINUTE_MS)
    fleet.trigger("healthy-paused")
    fleet.trigger("healthy-paused")
    fleet.pause("healthy-paused")
    for number in range(12):
        fleet.remind(f"healthy-reminder-{number}")
        fleet.wait(1)
    assert fleet.machine.first_waiting("t", "healthy-paused") and fleet.machine.counts()["jobs"] == 10
    fleet.resume("healthy-paused")

    # A deploy hands over a long run, with a gap.
    fleet.leave(agent)
    fleet.wait(1)
    campaign(fleet, fleet.join())
    fleet.do(c.BackfillJob(tenant="t", name=JOB, revision=1, due_ms=(MINUTE_MS,), repeat_forgotten=True, **WHO))
    fleet.wait(3)
    fleet.handlers.clear()
    fleet.leader().node.transfer_leadership(None, lambda error: None)
    for name in fleet.names:
        fleet.wait(2)
        fleet.crash(name)
        fleet.wait(1)
        fleet.restart(name)
    fleet.expect(after=12)
