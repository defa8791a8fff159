"""An effect that needs an approval, on a real sidecar."""

import asyncio
import contextlib
import dataclasses
import datetime
import decimal
import json
import threading

import pytest
import requests
import tenure
from tenure._inspection.identity.arguments import digest
from tenure._jobs import views
from tenure.v1 import job_pb2

from tests.client.durable.support import approve_all, asked, fail_first, serving, triggered
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


def without_self(mail):
    """Return ``mail.send`` as a function. An approval of the method would also bind the list of received emails."""

    def send(to):
        return mail.send(to)

    return send


@dataclasses.dataclass
class Order:
    amount: decimal.Decimal
    day: datetime.date
    author: str


async def test_request_shows_the_exact_arguments(start, style, mail):
    refund = style.effect(lambda to, order, note="none": mail.send(to), name="refund", key="to", approval=True)

    async def handler(run):
        await refund("ann", Order(decimal.Decimal("120.50"), datetime.date(2027, 1, 2), "é" * 5_000))

    async with start(handler, attempts_max=1) as job:
        (request,) = await asked(job)
        assert (request.cause, request.function, mail.received) == ("action", "refund", [])
        order = {"amount": "120.50", "day": "2027-01-02", "author": "é" * 5_000}
        assert json.loads(request.arguments) == {"to": "ann", "order": order, "note": "none"}
        await job.client.decide_approval(request.id, approve=True)
        assert (await job.reaches("SUCCEEDED")).reason == ""
        with pytest.raises(tenure.NotFound):
            await job.client.decide_approval(request, approve=False)
    assert mail.received == ["ann"]


async def test_only_calls_above_the_threshold_ask(start, style, mail):
    refund = style.effect(lambda to, usd: mail.send(to), name="refund", approval=lambda to, usd: usd > 100)

    async def handler(run):
        for to, usd in (("ann", 100), ("bob", 101), ("eve", 5)):
            await refund(to, usd)

    async with start(handler) as job:
        await asked(job)
        assert mail.received == ["ann"]
        assert await approve_all(job) == [{"to": "bob", "usd": 101}]
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob", "eve"]


async def test_other_arguments_need_a_new_approval(start, style, mail):
    refund = style.effect(lambda to, usd: mail.send(f"{to}-{usd}"), name="refund", key="to", approval=True)

    async def handler(run):
        await refund("ann", 10 if run.attempt == 1 else 999)

    async with start(handler) as job:
        assert await approve_all(job) == [{"to": "ann", "usd": 10}]
        assert await approve_all(job) == [{"to": "ann", "usd": 999}]
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann-999"]


async def test_rejection_is_replayed_after_its_fallback(start, style, mail):
    refund = style.effect(without_self(mail), name="refund", approval=True)
    apologize = style.effect(mail.send, name="sorry")
    seen = []

    async def handler(run):
        try:
            await refund("ann")
        except tenure.ApprovalRejected as error:
            seen.append((error.reason, error.actor, error.explanation))
            await apologize("sorry")
        if run.attempt == 2:
            raise ValueError("a later failure")

    async with start(handler) as job:
        await job.client.decide_approval(*await asked(job), approve=False, actor="bob", reason="too much")
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert (seen, mail.received) == ([("APPROVAL_REJECTED", "bob", "too much")] * 2, ["sorry"])


async def test_expiry_fails_and_retry_asks_again(start, style, mail):
    refund = style.effect(mail.send, name="refund", approval=True)

    async def handler(run):
        await refund("ann")

    policy = {"required": "over_budget"}
    async with start(handler, approval=policy | {"within": 1}) as job:
        ended = await job.reaches("FAILED")
        assert (ended.attempt, mail.received) == (2, [])
        assert "nobody approved it in time" in ended.error
        await job.client.apply_job(job.name, owner="a", runbook_url="https://wiki.example/a", approval=policy)
        await job.client.retry_job(job.name)
        await approve_all(job)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


@pytest.mark.parametrize("then", ["returns", "fails", "acts"])
async def test_handler_cannot_swallow_the_wait(start, style, mail, then):
    refund = style.effect(mail.send, name="refund", approval=True)
    confirm = style.effect(mail.send, name="confirm")

    async def handler(run):
        with contextlib.suppress(BaseException):
            return await refund("ann")
        if then == "fails":
            raise tenure.Permanent("no refund")
        return await confirm("too early") if then == "acts" else None

    async with start(handler) as job:
        await approve_all(job)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


@pytest.mark.parametrize("progress", ["checkpoint", "step"])
async def test_nothing_is_stored_after_a_swallowed_wait(start, style, mail, progress):
    refund = style.effect(mail.send, name="refund", approval=True)
    results = []
    summarize = style.step(lambda: list(results), name="summarize")

    async def handler(run):
        if run.last_checkpoint is None:
            with contextlib.suppress(BaseException):
                results.append(await refund("ann"))
        if progress == "checkpoint":
            await style.done(run.checkpoint("refunded"))
        return await summarize()

    async with start(handler) as job:
        await approve_all(job)
        assert (await job.reaches("SUCCEEDED")).result == b'["to ann"]'


@pytest.mark.parametrize("approve", [True, False])
@pytest.mark.parametrize("swallows", [True, False])
async def test_enclosing_effect_is_not_in_doubt(start, style, mail, approve, swallows):
    refund = style.effect(mail.send, name="refund", approval=True)
    note = style.effect(mail.send, name="note")

    @style.effect(one_write=True)
    async def resolve(to):
        with requests.Session() as session:
            session.trust_env = False
            session.get(mail.url, timeout=30)
        await note("note")
        with contextlib.suppress(*[tenure._base.errors.AwaitingApproval] * swallows):
            await refund(to)

    async def handler(run):
        with contextlib.suppress(tenure.ApprovalRejected):
            await resolve("ann")

    async with start(handler) as job:
        await job.client.decide_approval(*await asked(job), approve=approve)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["note", "ann"][: 1 + approve]


async def test_enclosing_effect_that_has_acted_is_held(start, style, mail):
    refund = style.effect(mail.send, name="refund", approval=True)

    @style.effect
    async def resolve(to):
        mail.send("first")
        await refund(to)

    async def handler(run):
        await resolve("ann")

    async with start(handler) as job:
        assert "has already acted" in (await job.doubt()).error
        assert await job.client.list_approvals(job.name) == []
    assert mail.received == ["first"]


async def test_task_group_finishes_begun_effects(address, mail):
    begun = asyncio.Event()
    requested = asyncio.Event()

    @tenure.effect(approval=lambda to: requested.set() or True)
    async def refund(to):
        await asyncio.to_thread(mail.send, to)

    @tenure.effect
    async def slow():
        begun.set()
        await eventually(lambda: views.state_of(views.current.get()).requests)
        await asyncio.to_thread(mail.send, "slow")

    later = tenure.effect(lambda: mail.send("later"), name="later")

    async def first():
        await slow()
        await asyncio.to_thread(later)

    async def handler(run):
        async with asyncio.TaskGroup() as group:
            group.create_task(first())
            if run.attempt == 1:
                await begun.wait()
            for to in ("ann", "bob", "eve"):
                group.create_task(refund(to))

    async with triggered(address, handler) as job:
        assert (len(await asked(job)), mail.received) == (3, ["slow"])
        await approve_all(job)
        await job.reaches("SUCCEEDED")
    assert sorted(mail.received) == ["ann", "bob", "eve", "later", "slow"]


async def test_waiting_frees_the_slot_and_survives_a_deploy(address, mail):
    refund = tenure.effect(without_self(mail), name="refund", approval=lambda to: to == "ann")

    def handler(run):
        refund(run.payload.decode() or "ann")

    async with triggered(address, handler) as first:
        await asked(first)
        await first.client.trigger_job(first.name, payload="bob")
        await eventually(lambda: mail.received == ["bob"], 60)
    async with serving(address, first.name, handler) as second:
        await second.client.apply_job(second.name, owner="new", runbook_url="https://wiki.example/new")
        await second.client.decide_approval(*await second.client.list_approvals(second.name), approve=True)
        await eventually(lambda: mail.received == ["bob", "ann"], 60)


async def test_rejection_outlasts_the_option(start, style, mail):
    async def handler(run):
        await style.effect(mail.send, name="refund", approval=run.attempt == 1)("ann")

    async with start(handler) as job:
        await job.client.decide_approval(*await asked(job), approve=False)
        assert "rejected it" in (await job.reaches("FAILED")).error
    assert mail.received == []


async def test_waiting_frees_a_reservation(start, style, mail):
    refund = style.effect(lambda data: mail.send("ann"), name="refund", approval=True)

    async def handler(run):
        with contextlib.ExitStack() as stack:
            async with contextlib.AsyncExitStack() as asynchronous:
                block = run.reserve(usd=0.6)
                is_sync = isinstance(run, tenure.SyncRun)
                call = stack.enter_context(block) if is_sync else await asynchronous.enter_async_context(block)
                await refund(b"DELETE")
                call.settle(usd=0.6)

    async with start(handler, max_cost_micros=1_000_000) as job:
        assert await approve_all(job) == [{"data": "b'DELETE'"}]
        assert (await job.reaches("SUCCEEDED")).cost.usd_micros == 600_000


async def test_finished_effect_needs_no_approval_after_a_deploy(start, style, mail):
    async def handler(run):
        await style.effect(mail.send, name="refund", approval=run.attempt > 1)("ann")
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]


@pytest.mark.parametrize(
    ("argument", "message"),
    [(threading.local(), "cannot be shown"), ("x" * 800_001, "800,000")],
    ids=["object", "large"],
)
async def test_arguments_that_cannot_be_shown_fail(start, style, mail, argument, message):
    refund = style.effect(lambda to, _: mail.send(to), name="refund", key="to", varies="_", approval=True)

    async def handler(run):
        with contextlib.suppress(tenure.InvalidArgument):
            await refund("ann", argument)

    async with start(handler) as job:
        assert message in (await job.reaches("FAILED")).error
    assert mail.received == []


async def test_text_is_no_option_and_no_decision(client):
    with pytest.raises(tenure.InvalidArgument, match="approval must be"):
        tenure.effect(approval="yes")
    with pytest.raises(tenure.InvalidArgument, match="approve must be"):
        await client.decide_approval("a1", approve="false")


async def test_approval_covers_no_other_effect(start, style, mail):
    suspend = style.effect(lambda user: mail.send("suspend"), name="suspend", approval=True)
    delete = style.effect(lambda user: mail.send("delete"), name="delete", approval=True)

    async def handler(run):
        await suspend("ann")
        await delete("ann")

    async with start(handler) as job:
        await approve_all(job)
        assert [each.function for each in await asked(job)] == ["delete"]
    assert mail.received == ["suspend"]


@pytest.mark.parametrize("approve", [True, False])
async def test_decided_effect_asks_below_its_threshold(start, style, mail, approve):
    refund = style.effect(lambda to, usd: mail.send(usd), name="refund", key="to", approval=lambda to, usd: usd > 100)

    async def handler(run):
        await refund("ann", 240 if run.attempt == 1 else 95)
        await refund("bob", 5)

    async with start(handler) as job:
        await job.client.decide_approval(*await asked(job), approve=approve)
        assert await approve_all(job) == [{"to": "ann", "usd": 95}]
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert mail.received == ["95", "5"]


async def test_rejection_is_replayed_after_other_arguments_happened(start, style, mail):
    refund = style.effect(lambda to, usd: mail.send(usd), name="refund", key="to", approval=True)
    inform = style.effect(mail.send, name="inform")

    async def handler(run):
        text = "full"
        try:
            await refund("ann", 240)
        except tenure.ApprovalRejected:
            text = "partial"
            await refund("ann", 95)
        if run.attempt == 3:
            raise ValueError("a later failure")
        await inform(text)

    async with start(handler) as job:
        await job.client.decide_approval(*await asked(job), approve=False)
        await approve_all(job)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["95", "partial"]


async def test_expiry_leaves_the_threshold_in_force(start, style, mail):
    refund = style.effect(lambda to, usd: mail.send(usd), name="refund", key="to", approval=lambda to, usd: usd > 100)

    async def handler(run):
        await refund("ann", 240 if run.attempt == 1 else 95)

    async with start(handler, approval={"required": "over_budget", "within": 1}) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["95"]


async def test_skipped_approved_call_is_no_plain_success(start, style):
    async def handler(run):
        if run.attempt == 1:
            await style.effect(lambda: None, name="refund", approval=True)()

    async with start(handler) as job:
        await approve_all(job)
        assert "which a person has approved" in (await job.doubt()).error
        await job.accept_new_path()
        assert (await job.reaches("SUCCEEDED")).reason == "effects_not_done: 1"


@pytest.mark.parametrize("is_caught", [False, True])
async def test_approval_function_must_answer(start, style, mail, is_caught):
    limits = {"usd": 100}
    refund = style.effect(
        lambda currency, amount: mail.send(currency),
        name="refund",
        approval=lambda currency, amount: limits.get(currency) and amount > limits[currency],
    )

    async def handler(run):
        with contextlib.suppress(Exception if is_caught else ()):
            await refund("chf", 90_000)

    async with start(handler, attempts_max=1) as job:
        assert "approval function has returned None. Return True or False" in (await job.reaches("FAILED")).error
    assert mail.received == []


async def test_verdict_covers_a_masked_credential(start, style, mail):
    refund = style.effect(lambda to, api_key, max_tokens: mail.send(api_key), name="refund", key="to", approval=True)

    async def handler(run):
        await refund("ann", "first" if run.attempt == 1 else "second", 5)

    async with start(handler) as job:
        for _ in range(2):
            assert await approve_all(job) == [{"to": "ann", "api_key": "***", "max_tokens": 5}]
        await job.reaches("SUCCEEDED")
    assert mail.received == ["second"]


@tenure.data
class Transfer:
    def __init__(self, order, token="first"):
        self.order = order
        self.token = token
        self.sent = 0

    @tenure.effect(key="to", varies=["self.sent", "self.token"], approval=True)
    async def send(self, to):
        self.sent += 1
        return self.order


@dataclasses.dataclass
class TransferWithFields(Transfer):
    order: str
    token: str = "first"
    sent: int = 0


@pytest.mark.parametrize("cls", [Transfer, TransferWithFields])
async def test_approval_binds_the_data_of_self(address, cls):
    orders = [f"{'x' * 300} ${usd}" for usd in (10, 9000)]

    async def handler(run):
        return await cls(orders[run.attempt > 1], f"token {run.attempt}").send("ann")

    async with triggered(address, handler) as job:
        for order in orders:
            assert await approve_all(job) == [{"self": {"order": order}, "to": "ann"}]
        assert (await job.reaches("SUCCEEDED")).result.decode() == orders[1]


async def test_approver_sees_private_amounts_but_no_private_text(address, mail):
    signing = "hunter1"

    @dataclasses.dataclass
    class Refund:
        _usd: int
        _key: str = "hunter2"

        @tenure.effect(key="to", approval=True)
        def pay(self, to, server):
            server.send(f"{self._usd}-{len(signing)}")

    async with triggered(address, lambda run: Refund(20 if run.attempt == 1 else 50).pay("ann", mail)) as job:
        for usd in (20, 50):
            shown = {"self": {"_usd": usd, "_key": "***"}, "to": "ann", "server": None}
            assert await approve_all(job) == [shown]
        await job.reaches("SUCCEEDED")
    assert mail.received == ["50-7"]


async def test_counter_of_calls_needs_no_new_approval(address):
    transfer = Transfer("$10")

    async def handler(run):
        await asyncio.gather(transfer.send("ann"), transfer.send("bob"))

    async with triggered(address, handler) as job:
        assert len(await approve_all(job)) == 2
        await job.reaches("SUCCEEDED")
    assert transfer.sent == 2


async def test_ever_changing_object_stops_asking(address):
    async def handler(run):
        await Transfer(run.attempt).send("ann")

    async with triggered(address, handler) as job:
        for _ in range(3):
            await approve_all(job)
        assert "its object or its variables differ again" in (await job.reaches("FAILED")).error


@pytest.mark.parametrize(
    ("cls", "shown"),
    [(Transfer, {}), (TransferWithFields, {"self": '{"order": "db://a:b@c", "token": "***", "sent": 0}'})],
)
async def test_decision_of_the_previous_release_counts(address, cls, shown):
    async def handler(run):
        if run.attempt == 1:
            key = digest([run.key("Transfer.send/ann"), {**shown, "to": "ann"}])
            request = job_pb2.ActionRequest(key=key, function="Transfer.send", arguments="{}")
            views.state_of(run).requests[key] = request
        else:
            await cls("db://a:b@c").send("ann")

    async with triggered(address, handler) as job:
        await approve_all(job)
        await job.reaches("SUCCEEDED")
