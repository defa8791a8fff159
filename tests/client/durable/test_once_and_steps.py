"""`run.once` and `run.step` against a real sidecar and a mail server that counts what it receives."""

import asyncio
import contextlib
import dataclasses
import datetime
import http.client
import http.server
import threading
import urllib.request
import uuid

import grpc
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

OPTIONS = {"owner": "a", "runbook_url": "https://wiki.example/a", "retry_initial": 0.1}


@pytest.fixture(scope="module")
def address():
    with sidecars.running_sync() as sidecar:
        yield sidecar.address


class Mail:
    """Accepts every email. For the names in ``faults`` it resets the connection afterwards, or rejects with 429."""

    def __init__(self):
        self.received = []
        self.faults = {}
        mail = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                fault = mail.faults.pop(self.path[1:], None)
                if fault != "reject":
                    mail.received.append(self.path[1:])
                if fault != "reset":
                    self.send_response(429 if fault else 200)
                    self.end_headers()

            def log_message(self, *_):
                pass

        self.server = http.server.HTTPServer(("127.0.0.1", 0), Handler)

    def send(self, to):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            opener.open(f"http://127.0.0.1:{self.server.server_port}/{to}", b"", timeout=30).close()
        except urllib.error.HTTPError as error:
            error.close()
            raise
        return f"receipt for {to}"


@pytest.fixture
def mail():
    mail = Mail()
    threading.Thread(target=mail.server.serve_forever, args=(0.01,), daemon=True).start()
    yield mail
    mail.server.shutdown()
    mail.server.server_close()


@dataclasses.dataclass
class Job:
    client: tenure.Client
    stub: object
    name: str

    async def occurrence(self):
        request = job_pb2.ExplainOccurrenceRequest(tenant="default", job=self.name)
        return (await self.stub.ExplainOccurrence(request, timeout=10)).occurrences[0]

    async def reaches(self, state):
        async def reached():
            return (await self.occurrence()).state == job_pb2.OccurrenceState.Value(f"OCCURRENCE_STATE_{state}")

        await eventually(reached, 30, state)
        return await self.occurrence()


@contextlib.asynccontextmanager
async def triggered(address, handler, **options):
    name = f"job-{uuid.uuid4().hex}"
    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        await client.apply_job(name, **OPTIONS, **options)
        client.job(name)(handler)
        working = asyncio.create_task(client.work())
        await client.trigger_job(name)
        try:
            yield Job(client, job_pb2_grpc.JobServiceStub(channel), name)
        finally:
            client.stop_work()
            await working


@pytest.mark.parametrize("asynchronous", [False, True])
async def test_lost_response_holds_occurrence_until_resolved(address, mail, asynchronous):
    mail.faults = {"ann": "reset"}
    raised = []

    def handler(run):
        try:
            return run.once("mail", {"to": "ann"}, mail.send)
        except Exception as error:
            raised.append(error)
            raise

    async def async_handler(run):
        try:
            return await run.once("mail", {"to": "ann"}, mail.send)
        except Exception as error:
            raised.append(error)
            raise

    async with triggered(address, async_handler if asynchronous else handler, attempts_max=1) as job:
        held = await job.reaches("UNKNOWN")
        assert (held.held, held.reason, held.progress.effects_in_doubt) == (True, "effect_in_doubt", 1)
        (doubt,) = await job.client.effects_in_doubt(job.name)
        assert (doubt.name, doubt.detail) == ("mail", '{"to": "ann"}')
        with pytest.raises(tenure.InvalidArgument):
            await job.client.settle_effect(doubt, happened=None, reason="the provider does not know")
        await job.client.settle_effect(doubt, happened=True, result="found", reason="it is in the log")
        assert (await job.reaches("SUCCEEDED")).result == b"found"
    assert mail.received == ["ann"]
    assert [isinstance(error, ConnectionError) for error in raised] == [True]


async def test_loop_continues_past_doubt_and_runs_each_step_once(address, mail):
    mail.faults = {"ann": "reset", "cay": "reject"}
    drafts = []

    def draft(to):
        drafts.append(to)
        return f"text {len(drafts)}"

    def handler(run):
        for to in ("ann", "bob", "cay"):
            text = run.step("draft", draft, to)
            try:
                run.once("mail", [to, text], lambda to, text: mail.send(to))
            except urllib.error.HTTPError as error:
                raise tenure.NotNow(after=0.1) from error
            except (ConnectionError, tenure.RecordUnknown):
                continue

    async with triggered(address, handler) as job:
        held = await job.reaches("UNKNOWN")
        assert mail.received == ["ann", "bob", "cay"]
        listed = [(each.name, job_pb2.ProgressState.Name(each.state)[15:]) for each in held.progress.entries]
        assert sorted(listed) == [("draft", "DONE")] * 3 + [("mail", "DONE")] * 2 + [("mail", "IN_DOUBT")]
        (doubt,) = await job.client.effects_in_doubt(job.name)
        await job.client.settle_effect(doubt, happened=False, reason="it bounced")
        await job.reaches("SUCCEEDED")
    assert (mail.received, drafts) == (["ann", "bob", "cay", "ann"], ["ann", "bob", "cay"])


@pytest.mark.parametrize(
    ("error", "options", "calls"),
    [
        (ValueError(), {}, 2),
        (ValueError(), {"other_errors": "in_doubt"}, 1),
        (ConnectionRefusedError(), {"other_errors": "in_doubt"}, 2),
        (ConnectionRefusedError(), {"classify": lambda error: "in_doubt"}, 1),
        (TimeoutError(), {}, 1),
        (TimeoutError(), {"classify": lambda error: "not_done"}, 2),
        (TimeoutError(), {"classify": lambda error: None}, 1),
        (ValueError(), {"classify": lambda error: 1 / 0}, 1),
        (ValueError(), {"classify": lambda error: False}, 1),
    ],
)
async def test_every_form_of_once_classifies_errors_alike(address, error, options, calls):
    tried = []

    def act(form):
        tried.append(form)
        raise error

    async def handler(run):
        keyed = client.idempotent(key=lambda form: uuid.UUID(int=run.token).hex, on_owner_loss="unknown", **options)
        for _ in range(2):
            with contextlib.suppress(type(error), tenure.RecordUnknown):
                await run.once("act", "method", act, **options)
            with contextlib.suppress(type(error), tenure.RecordUnknown):
                await asyncio.to_thread(tenure.once(act, **options), "decorator")
            with contextlib.suppress(type(error), tenure.RecordUnknown):
                await keyed(act)("idempotent")

    async with tenure.connect(address) as client, triggered(address, handler) as job:
        await job.reaches("UNKNOWN" if calls == 1 else "SUCCEEDED")
    assert tried == ["method", "decorator", "idempotent"] * calls


async def test_effect_in_except_block_ignores_the_exception_being_handled(address):
    def refuse():
        raise ConnectionRefusedError

    def handler(run):
        try:
            raise TimeoutError
        except TimeoutError:
            with contextlib.suppress(ConnectionRefusedError):
                run.once("alert", None, refuse)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")


@dataclasses.dataclass
class Answer:
    number: int
    day: datetime.date


async def test_concurrent_steps_in_another_order_get_their_own_results(address):
    asked = []
    seen = []

    async def ask(number, *, image):
        asked.append(number)
        return Answer(number, datetime.date(2026, 1, 1))

    async def handler(run):
        numbers = [1, 2, 2, 3] if run.attempt == 1 else [3, 2, 1]
        seen.append(await asyncio.gather(*(run.step("ask", ask, number, image=b"png") for number in numbers)))
        seen.append(await run.step("keyed", ask, run.attempt * 10, image=object(), key="same"))
        seen.append(await run.once("typed", None, lambda: Answer(run.attempt, datetime.date(2026, 1, 1))))
        if run.attempt == 1:
            raise ValueError

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert sorted(asked) == [1, 2, 3, 10]
    assert (seen[3], seen[4:]) == ([Answer(n, datetime.date(2026, 1, 1)) for n in (3, 2, 1)], seen[1:3])


@pytest.mark.parametrize("value", ["x" * 1_000_000, (word for word in ("a", "stream"))], ids=["large", "stream"])
async def test_a_result_that_cannot_be_stored_reaches_its_caller(address, caplog, value):
    seen = []
    async with triggered(address, lambda run: seen.append(run.step("make", lambda: value))) as job:
        (entry,) = (await job.reaches("SUCCEEDED")).progress.entries
    assert seen[0] is value and entry.state == job_pb2.PROGRESS_STATE_NOT_STORED
    assert "the result of step 'make' is not stored" in caplog.text


async def test_an_effect_may_return_its_http_response(address, mail):
    statuses = []

    def post(to):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", mail.server.server_port, timeout=30)) as server:
            server.request("POST", f"/{to}")
            with server.getresponse() as response:
                return response

    def handler(run):
        statuses.append(run.once("mail", "ann", post).status)
        if run.attempt == 1:
            raise ValueError

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert (statuses, mail.received) == ([200, 200], ["ann"])


async def nothing():
    pass


async def forgets_step(run):
    run.step("draft", nothing)


async def forgets_once(run):
    run.once("mail", None, nothing)


async def passes_a_coroutine(run):
    await run.step("draft", nothing())


def loops_over_a_closure(run):
    for to in ("ann", "bob"):
        run.step("draft", lambda: to)  # noqa: B023


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (forgets_step, "run.step('draft') was never awaited"),
        (forgets_once, "run.once('mail') was never awaited"),
        (passes_a_coroutine, "Pass it without calling it"),
        (lambda run: run.step("draft", nothing), "Make the handler `async def`"),
        (lambda run: run.once("mail", None, nothing), "Make the handler `async def`"),
        (lambda run: run.step("draft", id, object()), "Pass key="),
        (lambda run: run.once("mail", object(), id), "effect 'mail' cannot identify it"),
        (loops_over_a_closure, "Pass those values as arguments"),
    ],
)
async def test_api_misuse_fails_the_run_and_error_explains_the_fix(address, handler, message, caplog):
    async with triggered(address, handler) as job:
        failed = await job.reaches("FAILED")
    assert message in failed.error and failed.attempt == 1
    assert message in caplog.text


@pytest.mark.parametrize("use", [lambda text: {"parts": [text]}, lambda text: f"Dear {text}"])
@pytest.mark.parametrize("is_effect", [True, False])
async def test_unawaited_step_fails_run_before_any_effect(address, use, is_effect):
    sent = []

    async def handler(run):
        value = use(run.step("draft", nothing))
        await (
            run.once("mail", [value], sent.append, key="a") if is_effect else run.step("b", sent.append, value, key=1)
        )

    async with triggered(address, handler) as job:
        failed = await job.reaches("FAILED")
    assert "run.step('draft') was never awaited" in failed.error and failed.attempt == 1
    assert not sent


async def test_a_call_can_be_printed_before_it_is_awaited(address):
    sent = []

    async def handler(run):
        calls = [run.once("mail", to, sent.append) for to in ("ann", "bob")]
        await asyncio.gather(*(asyncio.create_task(call, name=str(call)) for call in calls))

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert sorted(sent) == ["ann", "bob"]


async def test_concurrent_steps_can_take_cyclic_arguments(address):
    order = {}
    order["lines"] = [{"order": order} for _ in range(1_000)]

    async def handler(run):
        return await asyncio.gather(*(run.step("count", len, order, key=number) for number in range(2)))

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")


async def test_a_checkpoint_without_await_is_logged(address, caplog):
    async def handler(run):
        run.checkpoint("page 1")

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert "run.checkpoint(...) was never awaited" in caplog.text


async def test_at_most_once_run_defers_only_if_nothing_was_done(address, mail):
    def handler(run):
        if run.attempt == 1:
            raise tenure.NotNow(after=0.1, nothing_done=True)
        mail.send("ann")
        raise tenure.NotNow(after=0.1)

    async with triggered(address, handler, delivery="at_most_once") as job:
        held = await job.reaches("UNKNOWN")
    assert (held.held, held.reason, mail.received) == (True, "at most once: deferred", ["ann"])


async def test_effect_detail_omits_secrets_and_long_text(address):
    arguments = {"to": "ann", "api_key": "sk-123", "text": "word " * 100}
    async with triggered(address, lambda run: run.once("mail", arguments, lambda **_: None)) as job:
        (entry,) = (await job.reaches("SUCCEEDED")).progress.entries
    assert '"to": "ann"' in entry.detail and "sk-123" not in entry.detail and len(entry.detail) < 150
