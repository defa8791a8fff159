"""The calls of a backend that manages its customers' tasks, against both the fake cluster and a real sidecar."""

import asyncio
import json
import math
from datetime import UTC, datetime, timedelta

import pytest
import tenure
from tenure import Cost, testing
from tenure._api.run import state_of

from tests.client.sidecar_helpers import working
from tests.client.testing.backends import JOB, address, client, name, real, rejected
from tests.support.waiting import eventually

__all__ = ["address", "client", "name", "real"]

pytestmark = pytest.mark.process

LATER = datetime(2090, 1, 1, tzinfo=UTC)
FULL = JOB | {
    "schedule": "every 90m",
    "anchor": LATER,
    "start": LATER,
    "zone": "Asia/Tokyo",
    "exclude": ["12-25"],
    "payload": b"\xff",
    "labels": {"team": "a"},
    "selector": {"host": ["a", "b"]},
    "canary": {"percent": 5, "label": "track", "value": "new"},
    "approval": {"required": "after_change", "within": 60, "otherwise": "reject"},
    "limits": ["model"],
    "retry_on_failure": False,
    "retry_initial": 1.001,
    "interrupt_grace": 0,
    "overlap_policy": "allow",
    "concurrent_max": 4,
    "misfire_policy": "all",
    "catch_up_max": 2,
    "protected": True,
}


async def options_of(client, name):
    return (await client.get_job(name)).options


async def reaches(client, occurrence, **wanted):
    async def matches():
        found = await client.get_occurrence(occurrence)
        return all(getattr(found, field) == value for field, value in wanted.items())

    await eventually(matches, what=str(wanted))


async def asked(client, pattern):
    await eventually(lambda: client.list_approvals(pattern))
    (request,) = await client.list_approvals(pattern)
    return request


@pytest.fixture
async def sent(client, name):
    """Serve a job that sends its payload after an approval."""
    texts = []

    @tenure.effect(approval=True, varies="texts")
    async def send(text):
        texts.append(text)

    @client.job(name)
    async def handler(run):
        await run.checkpoint("drafted")
        await send(run.payload.decode())

    await client.apply_job(name, payload="old", protected=True, **JOB)
    assert await client.list_approvals(name) == []  # From now on, the fake leaves requests open.
    async with working(client):
        yield texts


@pytest.mark.parametrize("extra", [{}, {"delivery": "at_most_once", "catch_up_window": "3h"}])
async def test_fake_reports_the_real_defaults(real, name, extra):
    async def read():
        async with tenure.connect(real.address) as client:
            await client.apply_job(name, **JOB, **extra)
            return await options_of(client, name)

    expected = await read()
    with testing.cluster():
        assert await read() == expected


async def test_options_are_read_as_they_were_given(client, name):
    await client.apply_job(name, **FULL)
    options = await options_of(client, name)
    assert options == options | FULL
    assert await client.apply_job(name, **options) == await client.edit_job(name) == 1
    assert [job.options async for job in client.list_jobs(name)] == [None]


@pytest.mark.parametrize("removes_itself", [False, True])
async def test_reapplied_reminder_keeps_its_lifetime(client, name, removes_itself):
    await client.apply_job(name, **JOB, after=3_600, remove_when_over=removes_itself)
    options = await options_of(client, name)
    assert options["remove_when_over"] is removes_itself
    assert await client.apply_job(name, **options) == 1


async def test_replica_backoff_is_true_until_it_is_turned_off(client, name):
    await client.apply_job(name, **JOB)
    assert await client.edit_job(name, replica_backoff=True) == 1
    await client.edit_job(name, replica_backoff=False)
    await client.edit_job(name, payload="new")
    await client.trigger_job(name)
    assert (await options_of(client, name))["replica_backoff"] is False
    await client.edit_job(name, reset=["replica_backoff"])
    assert (await options_of(client, name))["replica_backoff"] is True


async def test_concurrent_edits_change_only_their_options(client, name):
    await client.apply_job(name, **FULL, catch_up_window="9h")  # An omitted window would follow the schedule.
    before = await options_of(client, name)
    changes = {"payload": b"new", "schedule": "every 2h", "labels": {"b": "c"}, "attempts_max": 7}
    await asyncio.gather(*(client.edit_job(name, **{key: value}) for key, value in changes.items()))
    assert await options_of(client, name) == before | changes
    with rejected(tenure.JobConflict, "JOB_REVISION_MISMATCH"):
        await client.edit_job(name, expected_revision=1, priority=1)
    with rejected(tenure.NotFound, "JOB_NOT_FOUND"):
        await client.edit_job(f"{name}-2", priority=1)
    with pytest.raises(TypeError, match="did you mean zone"):
        await client.edit_job(name, zome=None)


@pytest.mark.parametrize(
    ("given", "changes"),
    [
        (FULL, dict.fromkeys(FULL.keys() - JOB.keys() - {"anchor", "concurrent_max", "catch_up_max"})),
        (JOB, {"delivery": "at_most_once", "catch_up_window": "3h"}),
        (JOB | {"delivery": "at_most_once"}, {"delivery": None}),
    ],
)
async def test_dependent_values_follow_an_edit(client, name, given, changes):
    await client.apply_job(name, **given)
    await client.edit_job(name, reset=[each for each in changes if changes[each] is None], **changes)
    await client.apply_job(f"{name}-2", **JOB, **changes)
    assert await options_of(client, name) == await options_of(client, f"{name}-2")


@pytest.mark.parametrize("blank", [None, ""])
async def test_blank_that_would_change_an_option_is_rejected(client, name, blank):
    given = FULL | {"enabled": False, "budget": "team", "max_tokens": 5, "run_timeout": 7}
    await client.apply_job(name, **given)
    for option in given.keys() - {"schedule"}:
        remedy = "give a value" if option in ("owner", "runbook_url") else rf"reset=\['{option}'\]"
        with pytest.raises(tenure.InvalidArgument, match=remedy):
            await client.edit_job(name, priority=1, **{option: blank})
    for changes in ({"schedule": blank}, {"after": 0}, {"after": "1h", "schedule": blank}):
        with pytest.raises(tenure.InvalidArgument, match=r"reset=\['schedule'\]"):
            await client.edit_job(name, **changes)
    for changes in ({"reset": ["zome"]}, {"reset": ["zone"], "zone": "UTC"}):
        with pytest.raises(tenure.InvalidArgument, match="reset lists"):
            await client.edit_job(name, **changes)
    assert await client.edit_job(name, after=blank) == 1


@pytest.mark.parametrize("blank", [None, ""])
async def test_blank_that_changes_nothing_is_accepted(client, name, blank):
    await client.apply_job(name, **JOB, max_tokens=0, budget="", limits=[])
    options = await options_of(client, name)
    assert await client.edit_job(name, **options) == await client.edit_job(name, max_tokens=0) == 1
    assert await client.edit_job(name, **dict.fromkeys(tenure.JobOptions.__annotations__ - JOB.keys(), blank)) == 1
    assert "max_tokens" not in options and "budget" not in options


async def test_after_replaces_a_schedule_that_is_reset(client, name):
    await client.apply_job(name, schedule="every 2h", **JOB)
    await client.edit_job(name, after="1h", reset=["schedule"])
    await client.edit_job(name, after="2h", schedule=None)
    assert isinstance((await options_of(client, name))["schedule"], datetime)


async def test_reminder_must_be_able_to_fire(client, name):
    past = datetime.now(UTC) - timedelta(hours=2)
    await client.apply_job(name, schedule=past, zone="Asia/Tokyo", remove_when_over=False, **JOB)
    await client.edit_job(name, description="still editable")
    await client.edit_job(name, after="1h")
    for changes in ({"schedule": past}, {"start": LATER}):
        with pytest.raises(tenure.InvalidArgument, match="would never run"):
            await client.edit_job(name, **changes)
    await client.edit_job(name, schedule=LATER.replace(hour=9, tzinfo=None))
    assert (await options_of(client, name))["schedule"] == LATER


async def test_disabled_job_stays_so_and_can_be_triggered(client, name):
    await client.apply_job(name, schedule="@daily", enabled=False, **JOB)
    await client.apply_job(name, schedule=datetime.now(UTC) - timedelta(seconds=5), **JOB)
    await client.edit_job(name, priority=1)
    assert (await options_of(client, name))["enabled"] is False
    assert (await client.trigger_job(name)).state == "pending"
    with pytest.raises(tenure.InvalidArgument, match="would never run"):
        await client.edit_job(name, enabled=True)
    await client.edit_job(name, reset=["enabled"], schedule=LATER)
    assert (await options_of(client, name))["enabled"] is True


async def test_budget_keeps_its_other_cap(client, name):
    for call in (client.get_budget, client.delete_budget):
        with rejected(tenure.NotFound, "BUDGET_NOT_FOUND"):
            await call(name)
    for wrong in (None, 5, "5", "5/week", "-1/day", "0.0000001/day", "1e30/day"):
        with pytest.raises(tenure.InvalidArgument, match="usd"):
            await client.set_budget(name, usd=wrong)
    await client.set_budget(name, usd="5/hour", tokens="2M/day")
    await client.set_budget(name, usd="$0.40/month")
    budget = await client.get_budget(name)
    assert (budget.cap, budget.spent, budget.left) == (Cost(400_000, 2_000_000), Cost(), budget.cap)
    assert (budget.resets.day, budget.resets.hour) == (1, 0)
    await client.apply_job(name, budget=name, **JOB)
    with rejected(tenure.Definite, "BUDGET_IN_USE"):
        await client.delete_budget(name)
    await client.delete_job(name)
    await client.delete_budget(name)


async def test_trigger_waits_for_its_budget(client, name):
    @client.job(name)
    async def handler(run):
        async with run.reserve(tokens=60) as call:
            call.settle(tokens=60)

    await client.apply_job(name, budget=name, **JOB)
    async with working(client):
        first = await client.trigger_job(name)
        await client.set_budget(name, tokens="10/month")
        await reaches(client, first, state="retrying", waits_for_budget=True)
        await client.set_budget(name, tokens="100/month")
        await reaches(client, first, state="succeeded", waits_for_budget=False, cost=Cost(0, 60))
        second = await client.trigger_job(name)
        assert (await client.get_budget(name)).left == Cost(0, 40)
        assert (await client.get_occurrence(second.ref)).state == "pending"
        await client.set_budget(name, tokens="120/month")
        await client.wait_for_result(second)
    assert (await client.get_budget(name)).spent == Cost(0, 120)


async def test_replay_after_an_approval_is_free(client, name):
    @tenure.step
    async def draft(run):
        run.spend(usd=0.01)

    @tenure.effect(approval=True)
    async def send():
        pass

    @client.job(name)
    async def handler(run):
        await draft(run)
        await send()

    await client.set_budget(name, usd="5/month")
    await client.apply_job(name, budget=name, **JOB)
    async with working(client):
        occurrence = await client.trigger_job(name)
        await client.decide_approval(await asked(client, name), approve=True)
        await client.wait_for_result(occurrence)
    assert (await client.get_budget(name)).spent.usd == 0.01


async def test_cancel_in_the_last_effect_lets_it_succeed(client, name):
    runs = []

    @tenure.effect
    async def send(run):
        runs.append(run)
        await eventually(lambda: state_of(run).cancelled)

    @client.job(name)
    async def handler(run):
        await send(run)
        return "sent"

    await client.apply_job(name, **JOB)
    async with working(client):
        occurrence = await client.trigger_job(name)
        await eventually(lambda: runs)
        await client.cancel_occurrence(occurrence)
        assert await client.wait_for_result(occurrence) == "sent"


async def test_approved_payload_survives_an_edit(client, name, sent):
    occurrence = await client.trigger_job(name)
    request = await asked(client, f"{name[:-1]}*")
    assert (request.job, request.cause, json.loads(request.arguments)) == (name, "action", {"text": "old"})
    assert await client.list_approvals(f"{name}*x") == await client.list_approvals(name[:-1]) == []
    await reaches(client, occurrence, checkpoint=b"drafted", approval_id=request.id, state="retrying")
    await client.edit_job(name, payload="new")
    await client.decide_approval(request, approve=True)
    await reaches(client, occurrence, state="succeeded", checkpoint=b"")
    assert sent == ["old"]


@pytest.mark.parametrize("own", [None, "own"])
async def test_cancel_withdraws_and_retry_takes_the_edit(client, name, sent, own):
    occurrence = await client.trigger_job(name, payload=own)
    request = await asked(client, name)
    await client.edit_job(name, payload="new")
    for _ in range(2):
        cancelled = await client.cancel_occurrence(occurrence.ref)
        assert (cancelled.state, cancelled.reason) == ("cancelled", "cancelled")
    with rejected(tenure.NotFound, "APPROVAL_NOT_FOUND"):
        await client.decide_approval(request, approve=True)
    await client.retry_job(cancelled)
    request = await asked(client, name)
    assert json.loads(request.arguments) == {"text": own or "new"}
    await client.decide_approval(request, approve=False)
    await reaches(client, occurrence, state="failed")
    assert sent == []


@pytest.mark.parametrize("form", ["effect", "repeatable"])
async def test_cancel_lets_a_begun_effect_finish(client, name, form):
    runs = []
    done = []
    may_finish = asyncio.Event()

    async def send(number):
        done.append("begun")
        await may_finish.wait()
        done.append(number)

    effect = tenure.effect(send, in_doubt="repeat" if form == "repeatable" else "raise")

    @client.job(name)
    async def handler(run):
        runs.append(run)
        for number in (1, 2):
            await effect(number)

    await client.apply_job(name, **JOB)
    async with working(client):
        occurrence = await client.trigger_job(name)
        await eventually(lambda: done)
        assert (await client.cancel_occurrence(occurrence)).state == "running"
        await eventually(lambda: runs[0].cancelled)
        with rejected(tenure.Definite, "RUN_ACTIVE"):
            await client.delete_job(name, erase=True)
        may_finish.set()
        await reaches(client, occurrence, state="cancelled", held=False)
    assert done == ["begun", 1]


@pytest.mark.parametrize("cut_by", ["grace", "kill", "earlier error"])
async def test_cancel_keeps_a_doubt(client, name, cut_by):
    begun = asyncio.Event()

    @tenure.effect
    async def send():
        begun.set()
        if cut_by == "earlier error":
            raise TimeoutError
        await asyncio.Event().wait()

    @client.job(name)
    async def handler(run):
        await send()

    await client.apply_job(name, interrupt_grace=2 if cut_by == "grace" else 60, **JOB)
    async with working(client):
        occurrence = await client.trigger_job(name)
        await eventually(begun.is_set)
        await reaches(client, occurrence, held=cut_by == "earlier error")
        await client.cancel_occurrence(occurrence)
        if cut_by == "kill":
            await client.set_switch("kill", "test", job=name)
        await reaches(client, occurrence, held=True, reason="effect_in_doubt: cancelled")
        with rejected(tenure.Definite, "JOB_IN_DOUBT"):
            await client.delete_job(name, erase=True)
        (doubt,) = await client.effects_in_doubt(name)
        await client.settle_effect(doubt, happened=False, reason="test")
        await reaches(client, occurrence, state="cancelled", attempt=1)


async def test_erase_removes_history_requests_and_keys(client, name, sent):
    first = await client.trigger_job(name, key="a")
    await client.decide_approval(await asked(client, name), approve=True)
    await client.wait_for_result(first)
    await client.trigger_job(name)
    await asked(client, name)
    with pytest.raises(tenure.NotFound):
        await client.delete_job(f"{name}x", erase=True)
    await client.delete_job(name)
    await client.delete_job(name, erase=True)
    with pytest.raises(tenure.NotFound):
        await client.delete_job(name, erase=True)
    assert await client.occurrences(name) == await client.list_approvals(f"{name}*") == []
    for call in (client.get_occurrence, client.cancel_occurrence):
        with rejected(tenure.NotFound, "OCCURRENCE_NOT_FOUND"):
            await call(first)
    await client.apply_job(name, **JOB)
    assert not (await client.trigger_job(name, key="a")).repeated


def test_sync_client_edits_cancels_and_erases(address, name):
    with tenure.connect_sync(address) as client:
        client.set_budget(name, usd="1/day")
        client.apply_job(name, payload="old", budget=name, **JOB)
        client.edit_job(name, payload={"a": 1})
        assert json.loads(client.get_job(name).options["payload"]) == {"a": 1}
        first, second = (client.trigger_job(name, key=key) for key in "ab")
        assert client.cancel_occurrence(first).state == "cancelled"
        assert client.get_occurrence(second).state == "pending"
        client.delete_job(name, erase=True)
        assert client.get_budget(name).left.usd == 1
        client.delete_budget(name)


@pytest.mark.parametrize("timeout", ["2h", 601, timedelta(hours=1), math.inf])
async def test_long_call_timeout_names_run_timeout(client, name, timeout):
    await client.apply_job(name, timeout="10m", **JOB)
    for change in (client.apply_job, client.edit_job):
        with pytest.raises(tenure.InvalidArgument, match="run_timeout"):
            await change(name, timeout=timeout, priority=1, **JOB)
    assert (await client.get_job(name)).revision == 1
