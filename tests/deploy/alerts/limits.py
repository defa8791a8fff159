"""Scenarios that fill each limit and quota. A filler adds one entry, and returns the commands that remove it."""

from unittest.mock import patch

from sidecar.core import commands as c
from sidecar.core.coordination.record_space import NEW_KEY_MAX, limit_for_keys
from sidecar.core.coordination.tenants import FIXED_LIMITS, KINDS, SEALED_KINDS
from sidecar.core.jobs.specification import Overlap
from tests.core.job_world import DAY_MS, WHO
from tests.deploy.alerts.fleet import JOB, scenario
from tests.deploy.alerts.hosts import stop_schedules
from tests.deploy.alerts.jobs import campaign, keep_running
from tests.deploy.alerts.recording import alert
from tests.deploy.alerts.spending import set_budget

KEYS_REJECTED = alert(
    "KeysRejected", "critical", "outage: the dedup log is full, and new keys are rejected", "tenure status"
)


def add_waiting_session(fleet, name):
    session = fleet.join("none")
    fleet.do(c.AcquireLease(tenant="t", name=name, session=session))
    fleet.do(c.AcquireLease(tenant="t", name="wanted", session=session, wait_ms=3_600_000, waiter=name))
    return [c.CloseSession(tenant="t", session=session)]


def add_record(fleet, name):
    about = {"tenant": "t", "key": name, "session": fleet.agents[0]}
    fleet.do(c.BeginRecord(**about))
    fleet.do(c.CompleteRecord(**about, attempt=1))
    return [c.ResolveRecord(tenant="t", key=name, attempt=1, resolution=c.Resolution.FORGET, **WHO)]


def add_retryable_record(fleet, name):
    about = {"tenant": "t", "key": name, "session": fleet.agents[0]}
    fleet.do(c.BeginRecord(**about))
    fleet.do(c.FailRecord(**about, attempt=1, retryable=True, error="x" * 2_000))
    return [c.ResolveRecord(tenant="t", key=name, attempt=1, resolution=c.Resolution.FORGET, **WHO)]


def add_paused_job(fleet, name):
    fleet.define(name)
    fleet.pause(name)
    switch = fleet.machine.effective_switch("t", name).switch
    return [c.ClearSwitch(tenant="t", switch=switch, **WHO), c.DeleteJob(tenant="t", name=name, **WHO)]


def add_run(fleet, name):
    fleet.trigger()
    run = fleet.machine.runs_of_job("t", JOB)[-1]
    holder = {"tenant": "t", "session": run.session, "run": run.run, "token": run.token}
    fleet.do(c.SaveStep(**holder, key=name, result=b"1"))
    return [c.CompleteRun(**holder)]


def add_token(fleet, name, tenant="t"):
    about = {"tenant": tenant, "name": name, **WHO}
    fleet.do(c.CreateToken(**about, digest=name.encode().ljust(32), role=c.Role.AGENT, expires_after_ms=DAY_MS))
    return [c.RevokeToken(**about)]


def add_election(fleet, name):
    return [campaign(fleet, fleet.agents[0], name)(), c.RetireElection(tenant="t", name=name, **WHO)]


def add_budget(fleet, name):
    set_budget(fleet, name=name)
    return [c.SetBudget(tenant="t", name=name, spec=None, **WHO)]


def add_shared_limit(fleet, name):
    fleet.do(c.SetSharedLimit(tenant="t", name=name, runs_max=1, **WHO))
    return [c.SetSharedLimit(tenant="t", name=name, **WHO)]


def fill(fleet, count, *fillers):
    return [undo for each in fillers for number in range(count) for undo in each(fleet, f"{each.__name__}-{number}")]


def fill_every_store(fleet):
    """Return the commands that empty the stores, and the limit of each kind at which nothing more would fit."""
    stop_schedules(fleet)
    fleet.join()
    fleet.define(overlap=Overlap.ALLOW, concurrent_max=20)
    fleet.handlers[JOB] = keep_running
    undo = fill(fleet, 9, add_waiting_session, add_record, add_retryable_record, add_paused_job, add_run, add_token)
    fleet.expect(after=7)
    used = {kind: fleet.machine.usage[kind].total for kind in KINDS}
    return undo, used | {"occurrences": 9, "step_bytes": used["step_bytes"] * 4 // 3}


def full(kind, percent=100, **labels):
    scope = " for tenant t" if labels else ""
    summary = f"the limit of {kind}{scope} is {percent:.4g}% full"
    return alert("LimitNearlyReached", "warning", summary, "tenure status", {"limit": kind, **labels})


def expect_until_removed(fleet, alerts, undo):
    fleet.expect(after=4)
    fleet.expect(*alerts, after=2)
    remove(fleet, undo)


def remove(fleet, undo):
    for command in undo:
        fleet.do(command)
    fleet.expect(after=1)


@scenario("LimitNearlyReached", "KeysRejected")
def every_limit_fills(fleet):
    undo, used = fill_every_store(fleet)
    limits = {KINDS[kind][0]: most for kind, most in used.items()}
    with patch.dict(FIXED_LIMITS, tokens_max=limits.pop("tokens_max")):
        fleet.do(c.SetLimits(limits=c.Limits(**limits)))
        fleet.expect(KEYS_REJECTED, after=2)
        # New keys leave an eighth of a limit on records, which is filled too.
        used_now = used | {"live_records": used["live_records"] + 1}  # The history is sealed, and gets a ledger line.
        percents = {kind: 100 * used_now[kind] / limit_for_keys(used[kind]) for kind in NEW_KEY_MAX}
        fleet.expect(KEYS_REJECTED, *(full(kind, percents.get(kind, 100)) for kind in KINDS), after=4)
        remove(fleet, undo)


@scenario("LimitNearlyReached")
def every_quota_fills(fleet):
    undo, used = fill_every_store(fleet)
    kinds = sorted(KINDS.keys() - SEALED_KINDS)
    fleet.do(c.SetQuotas(tenant="t", most=tuple((kind, used[kind]) for kind in kinds), **WHO))
    expect_until_removed(fleet, [full(kind, tenant="t") for kind in kinds], undo)


@scenario("LimitNearlyReached")
def every_fixed_limit_fills(fleet):
    with (
        patch.multiple("sidecar.core.fullness", BUDGETS_MAX=10, SHARED_LIMITS_MAX=10, TOKENS_MAX=10),
        patch.multiple("sidecar.core.coordination.elections", ELECTIONS_MAX=10, ELECTIONS_PER_TENANT_MAX=10),
    ):
        fleet.do(c.SetQuotas(tenant="t", most=(("jobs", 10),), **WHO))  # It applies to budgets too.
        undo = fill(fleet, 9, add_election, add_budget, add_shared_limit)
        for number in range(9):
            undo += add_token(fleet, f"admin-{number}", tenant="")
        alerts = [full(kind, 90, tenant="t") for kind in ("elections", "budgets", "shared_limits")]
        expect_until_removed(fleet, [*alerts, full("elections", 90), full("tokens", 90)], undo)
