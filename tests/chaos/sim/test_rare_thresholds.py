"""The behaviour of the core at thresholds that seeds seldom cross. test_thresholds.py checks that these tests do."""

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination import election_checkpoints, families, records
from sidecar.core.extensions.access import tokens
from sidecar.core.extensions.approvals import approvals
from sidecar.core.extensions.budgets import budgets, estimates
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, Window
from sidecar.core.extensions.notifications import budget_alerts, webhooks
from sidecar.core.jobs import occurrences, steps, tombstones
from sidecar.core.jobs.runs import deaths
from sidecar.core.jobs.specification import ApprovalPolicy, JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.costs import Cost, Unit
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason, Rejected
from tests.core.budget_world import BudgetWorld
from tests.core.coordination.campaign import Campaign
from tests.core.job_world import EPOCH_MS, WHO, World
from tests.core.jobs.fleet import Fleet

PAGER = f"https://events.pagerduty.com/v2/enqueue?routing_key={'0' * 32}"


def test_request_forgets_few_records(monkeypatch):
    monkeypatch.setattr(records, "FORGOTTEN_PER_REQUEST_MAX", 2)
    world = World(level=LEVEL)
    for key in "abc":  # Retryable records stay in memory.
        about = {"tenant": "t", "key": key, "session": world.session}
        attempt = world.do(c.BeginRecord(**about, retention_ms=1_000)).attempt
        world.do(c.FailRecord(**about, attempt=attempt, retryable=True))
    world.now_ms += 2_000
    world.trigger()
    assert world.machine.counts()["records"] == 1


def test_keys_are_bounded_by_memory_and_disk():
    world = World(level=LEVEL)
    world.do(c.BeginRecord(tenant="t", key="running", session=world.session))
    begin = c.BeginRecord(tenant="t", key="a", session=world.session)
    for limit in ("live_records_max", "live_record_bytes_max", "record_disk_bytes_max"):
        world.do(c.SetLimits(limits=c.Limits(**{limit: 1})))
        assert isinstance(world.do(begin), Rejected), limit
    world.do(c.SetLimits(limits=c.Limits()))
    assert world.do(begin).attempt == 1


def test_effect_keeps_latest_doubts():
    world = World(level=LEVEL)
    world.trigger()
    for _ in range(records.PAST_DOUBTS_MAX + 1):
        world.effect("mail", in_doubt=True)
        world.settle("mail")
    assert len(world.machine.record("t", world.key("mail")).effect.past_doubts) == records.PAST_DOUBTS_MAX


def test_loss_names_first_steps():
    world = World(level=LEVEL)
    world.trigger()
    for name in "abcdefg":
        world.do(c.SaveStep(**world.holder, key=name, name=name, not_stored="full"))
    (loss,) = world.machine.collect_state()[steps.LOSSES]
    assert (loss.count, loss.names) == (7, tuple("abcdef"))


def test_tokens_are_bounded_before_quotas(monkeypatch):
    monkeypatch.setattr(tokens, "TOKENS_MAX", 1)
    world = World(level=2)
    for name in "ab":
        token = {"name": name, "digest": name.encode(), "role": Role.AGENT, "expires_after_ms": 60_000}
        result = world.do(c.CreateToken(tenant="t", **token, **WHO))
    assert result.reason is Reason.TOKENS_FULL


def test_new_link_evicts_oldest(monkeypatch):
    monkeypatch.setattr(approvals, "LINKS_MAX", 2)
    world = World(level=LEVEL, approval=ApprovalPolicy())
    world.trigger()
    for digest in (b"a", b"b", b"c"):
        world.do(c.AddApprovalLink(tenant="t", approval=world.row.question.approval, digest=digest, **WHO))
    assert [digest for digest, _ in world.row.question.links] == [b"b", b"c"]


def test_budgets_are_bounded(monkeypatch):
    monkeypatch.setattr(budgets, "BUDGETS_MAX", 2)
    world = World(level=7)
    spec = BudgetSpec(caps=(Cap(Unit.TOKENS, Window.DAY, 1),))
    for name in "abc":
        result = world.do(c.SetBudget(tenant="t", name=name, spec=spec, **WHO))
    assert result.reason is Reason.BUDGETS_FULL


def test_estimate_forgets_old_runs(monkeypatch):
    monkeypatch.setattr(estimates, "RECENT_MAX", 2)
    world = BudgetWorld(Cost(1_000, 0), level=LEVEL)
    for amount in (90, 10, 20):
        world.trigger()
        world.succeed(Cost(amount, 0))
    world.trigger()
    assert world.share.granted == Cost(15, 0)


def test_budget_alerts_latest_spenders(monkeypatch):
    monkeypatch.setattr(budget_alerts, "SPENDERS_MAX", 1)
    world = BudgetWorld(Cost(100, 0), level=LEVEL)
    world.serve(world.session, jobs=("*",))
    for name in "ab":
        world.define(name, on_missed=f"https://hooks.example/{name}")
        end_next_run(world, name, c.CompleteRun, spent=Cost(45, 0))
    assert [row.target for row in world.machine.notifications.values()] == ["https://hooks.example/b"]


def test_full_outbox_spares_few_resolutions(monkeypatch):
    monkeypatch.setattr(webhooks, "SPARED_MAX", 1)
    world = World(level=LEVEL, on_failure=PAGER)
    world.do(c.SetQuotas(tenant="t", most=(("notifications", 2),), **WHO))
    world.serve(world.session, jobs=("*",))
    end_next_run(world, "j", c.FailRun, error="no", retryable=False)
    end_next_run(world, "j", c.CompleteRun)
    for name in "ab":
        world.define(name, on_failure=PAGER)
        end_next_run(world, name, c.FailRun, error="no", retryable=False)
    assert [row.job for row in world.machine.notifications.values()] == ["a", "b"]


def test_run_of_deleted_job_expires():
    world = World(level=LEVEL)
    world.trigger()
    world.delete()
    world.complete()
    world.wait(occurrences.ORPHAN_AGE_MS - 10)
    assert world.row is not None
    world.wait(10)
    assert world.row is None


def test_triggers_hide_overtaking_occurrence(monkeypatch):
    monkeypatch.setattr(occurrences, "OVERTAKING_SEARCH_MAX", 1)
    world = World(level=LEVEL, timeout_ms=15_000, schedule=Schedule(kind=ScheduleKind.INTERVAL, interval_ms=10_000))
    for due_ms in (EPOCH_MS + 10_000, EPOCH_MS + 20_000):
        world.now_ms = due_ms - EPOCH_MS
        job = world.machine.job("t", "j")
        span = {"settled_ms": job.settled_ms, "through_ms": due_ms, "next_due_ms": due_ms + 10_000}
        settlement = c.Settlement(tenant="t", name="j", revision=1, due=(c.Due(due_ms=due_ms),), **span)
        world.do(c.SettleDue(settlements=(settlement,)))
    world.trigger()
    world.wait(6_000)
    (run,) = world.machine.runs("t", "", 0, 2)
    world.do(c.AcknowledgeInterrupt(tenant="t", session=run.session, run=run.run, token=run.token))
    assert not world.machine.occurrence("t", "j", run.due_ms, 0).ended_ms


def test_tombstone_blocks_latest_definitions(monkeypatch):
    monkeypatch.setattr(tombstones, "DEFINITIONS_MAX", 1)
    world = World(level=LEVEL)

    def define(owner):
        spec = JobSpec(owner=owner, runbook_url="https://a.example", schedule=Schedule(kind=ScheduleKind.MANUAL))
        world.do(c.DefineJob(tenant="t", name="coded", session=world.join(), spec=spec))
        return world.machine.job("t", "coded")

    define("old")
    job = define("new")
    span = {"settled_ms": job.settled_ms, "through_ms": job.settled_ms, "next_due_ms": 0}
    world.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="coded", revision=job.revision, **span),)))
    world.do(c.DeleteJob(tenant="t", name="coded", blocks_definitions=True, **WHO))
    assert define("new") is None
    assert define("old") is not None


def end_next_run(world, job, command, **how):
    world.do(c.TriggerJob(tenant="t", name=job, **WHO))
    (run,) = world.machine.runs("t", "", 0, 2)
    world.do(command(tenant="t", session=run.session, run=run.run, token=run.token, **how))


@pytest.mark.gate
def test_recovery_of_election_is_bounded() -> None:
    """Neither a long gap nor a long stalled term delays a recovery beyond its bound."""
    e = Campaign(level=7)
    for end, bound_ms in ((c.TermEnd.FAILED, 300_000), (c.TermEnd.STALLED, 3_600_000)):
        e.a = e.open(end.name.lower())
        e.lead(end, duration_ms=2_000_000)
        e.wait(600_000)
        leader = e.open(f"after{end.value}")
        e.acquire(leader)
        e.wait(bound_ms - 1)
        assert e.row.failed_terms == 1
        e.do(c.AttachSession(tenant="t", session=leader, connection="c", node="n1", generation=1))
        e.wait(1)
        assert e.row.failed_terms == 0
        e.release()


def test_deaths_are_forgotten(monkeypatch):
    monkeypatch.setattr(deaths, "AGENTS_MAX", 2)
    fleet = Fleet(LEVEL)
    fleet.leave(fleet.sick)

    def die(agent):
        fleet.add()
        fleet.claim(fleet.do(c.OpenSession(tenant="t", suffix="x", agent=agent, ttl_ms=1_000)).session)
        fleet.wait(2_000)
        return [(row.agent, row.count) for row in fleet.machine.collect_state()[deaths.DEATHS]]

    die("a")
    fleet.wait(deaths.GAP_MS)
    assert [die(agent) for agent in "abac"][-1] == [("a", 2), ("c", 1)]


def test_backoff_without_evidence_ends():
    fleet = Fleet(LEVEL, attempts=2)
    fleet.serve(fleet.good, jobs=("j*", "other"))
    fleet.serve(fleet.sick, jobs=("other",), slots=3)
    fleet.add("other", 3)
    for _ in range(3):
        fleet.end()
    assert fleet.wait_for_run() == 30


def test_cancelled_waits_are_bounded(monkeypatch):
    monkeypatch.setattr(field_bounds, "CANCELLED_WAITS_MAX", 2)
    e = Campaign(LEVEL, twins=False)
    for name in "xyz":
        e.acquire(e.a, name=name)
        e.acquire(e.b, name=name)
    waits = tuple((name, "w") for name in "xyz")
    e.do(c.CancelWaits(tenant="t", session=e.b, waits=waits), Reason.INVALID_COMMAND)
    e.do(c.CancelWaits(tenant="t", session=e.b, waits=waits[:2]))
    assert e.machine.counts()["waiters"] == 1


def test_checkpoints_have_total_limits(monkeypatch):
    monkeypatch.setattr(election_checkpoints, "BYTES_PER_TENANT_MAX", 3_000)
    monkeypatch.setattr(election_checkpoints, "BYTES_MAX", 5_000)
    e = Campaign(LEVEL, twins=False)
    for tenant, fitting_bytes in (("t", 3_000), ("u", 2_000)):
        held = {"tenant": tenant, "name": "x", "session": e.open(tenant, tenant=tenant)}
        held["token"] = e.acquire(**held).token
        e.do(c.CheckpointLease(**held, sequence=1, state=bytes(fitting_bytes + 1)), Reason.CHECKPOINTS_FULL)
        e.do(c.CheckpointLease(**held, sequence=2, state=bytes(fitting_bytes)))
        assert len(e.machine.election(tenant, "x").checkpoint.state) == fitting_bytes


def test_failed_hand_over_delays_next_offer():
    e = Campaign(LEVEL, twins=False)
    names = [f"f:{number}" for number in range(families.FAMILY_MIN)]
    for name in names:
        e.acquire(e.a, name=name)
        e.acquire(e.b, name=name)

    def list_offered():
        return [name for name in names if e.machine.lease("t", name).holders[0].transfer]

    e.wait(31_000)
    assert list_offered() == ["f:0"]
    for session, end in ((e.a, c.TermEnd.NONE), (e.b, c.TermEnd.FAILED)):
        token = e.machine.lease("t", "f:0").holders[0].token
        e.do(c.ReleaseLease(tenant="t", name="f:0", session=session, token=token, end=end))
        e.acquire(session, name="f:0", waiter="again")
        e.wait(100)
    e.wait(families.FAILURES_COUNT_MS - 1_000)
    assert list_offered() == []
    e.wait(5_000)
    assert list_offered() == ["f:1"]
