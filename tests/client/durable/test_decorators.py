"""The identity of decorated calls, and the errors that the decorators raise for mistakes."""

import asyncio
import contextlib
import dataclasses
import enum
import functools
import inspect
import itertools
import pickle
import threading
import typing

import anyio
import pydantic
import pytest
import tenure
from tenure._base.notices import warn_once

from tests.client.durable.support import fail_first, triggered

process = pytest.mark.process


@tenure.step
def double(number: int, *, label: str = "") -> int:
    """Double a number."""
    return 2 * number


@tenure.effect(key="to")
async def notify(to: str) -> None:
    """Notify someone."""


@tenure.step
async def draft(to: str) -> None:
    pass


def test_decorated_functions_look_like_the_originals():
    assert (double.__name__, double.__doc__) == ("double", "Double a number.")
    assert list(inspect.signature(double).parameters) == ["number", "label"]
    assert typing.get_type_hints(notify) == {"to": str, "return": type(None)}
    assert inspect.isfunction(notify) and inspect.iscoroutinefunction(notify)
    assert not inspect.iscoroutinefunction(double)
    assert pickle.loads(pickle.dumps(double)) is double  # noqa: S301


async def test_only_steps_may_be_called_outside_a_run(caplog):
    assert double(2) == 4 and not caplog.text
    with pytest.raises(RuntimeError, match=r"notify uses tenure\.effect, but was called outside a run"):
        await notify("ann")


def test_step_propagates_stop_iteration():
    with pytest.raises(StopIteration):
        tenure.step(lambda: next(iter(())))()


def generator():
    yield


async def stream():
    yield


@pytest.mark.parametrize(
    ("decorate", "message"),
    [
        (lambda: tenure.step(generator), "Return a list"),
        (lambda: tenure.effect(stream), "Return a list"),
        (lambda: tenure.effect("send"), "pass name="),
        (lambda: tenure.effect(key="too")(lambda to: None), r"parameters of <lambda> \(to\)"),
        (lambda: tenure.effect(in_doubt="retry")(lambda: None), "in_doubt must be"),
        (lambda: tenure.step(name="x" * 129)(lambda: None), "1 to 128 bytes"),
    ],
)
def test_invalid_decoration_raises_immediately(decorate, message):
    with pytest.raises(tenure.InvalidArgument, match=message):
        decorate()


@process
@pytest.mark.parametrize("key", [None, "prompt"])
async def test_each_repeated_step_call_has_its_own_result(start, style, key):
    numbers = itertools.count()
    seen = []

    @style.step(key=key, varies="noise" if key else ())
    def sample(prompt, noise):
        if (number := next(numbers)) == 1:
            raise ConnectionError
        return number

    async def handler(run):
        samples = []
        while len(samples) < 2 + run.attempt:
            with contextlib.suppress(ConnectionError):
                samples.append(await sample("hi", key and run.attempt))
        seen.append(samples)
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert seen == [[0, 2, 3], [0, 2, 3, 4]]


@process
async def test_step_calls_are_numbered_per_enclosing_call(start, style):
    numbers = itertools.count()
    seen = []
    sample = style.step(lambda: next(numbers))

    @style.step
    async def ask(customer):
        return await sample()

    async def handler(run):
        seen.append([await ask(to) for to in (["ann"] if run.attempt == 1 else ["bob", "ann"])] + [await sample()])
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert seen == [[0, 1], [2, 0, 1]]


@process
@pytest.mark.parametrize("poll_is_step", [True, False])
async def test_deferring_after_only_replayed_steps_logs_warning(start, style, caplog, poll_is_step):
    poll = style.step(lambda attempt: "pending")

    async def handler(run):
        await poll(1 if poll_is_step else run.attempt)
        if run.attempt < 4:
            raise tenure.NotNow(after=0.01)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert caplog.text.count("poll with a plain function") == poll_is_step


@process
async def test_method_effects_are_deduplicated_per_class_and_instance(address, mail):
    @tenure.data
    class Channel:
        @tenure.effect
        def send(self, text):
            mail.send(type(self).__name__)

    class Email(Channel):
        pass

    @tenure.data
    class Sms:
        @tenure.effect
        def send(self, text):
            mail.send("Sms")

        @tenure.effect
        @staticmethod
        def ping(run):
            mail.send("ping")

    @dataclasses.dataclass
    class Invoice:
        number: int
        client: object = mail

        @tenure.effect
        def charge(self):
            mail.send(str(self.number))

    class Refund(pydantic.BaseModel):
        number: int

        @tenure.effect
        def pay(self, note="", *more):
            mail.send(str(self.number))

    def handler(run):
        for channel in (Channel(), Email(), Sms()):
            channel.send("the shop is down")
        Sms().ping(run)
        for number in (1, 2):
            Invoice(number).charge()
            Refund(number=-number).pay(**{} if run.attempt == 1 else {"note": ""})
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["Channel", "Email", "Sms", "ping", "1", "-1", "2", "-2"]


@tenure.data
class Account:
    def __init__(self, name):
        self.name = name

    @tenure.effect
    def charge(self, cents):
        pass

    @tenure.effect(key="cents")
    def refund(self, cents):
        pass

    @tenure.effect
    def close(self):
        pass

    @tenure.step
    def balance(self):
        pass


def two_functions(decorator):
    decorator(lambda: 1, name="send")()
    decorator(lambda: 2, name="send")()


def closures(decorator):
    for to in ("ann", "bob"):
        decorator(lambda: to)()  # noqa: B023


def reused_key():
    send = tenure.effect(lambda to, text: None, key="to")
    send("ann", "your invoice")
    send("ann", "your receipt")


def changes_its_argument():
    send = tenure.effect(lambda mail: mail.setdefault("from", "shop"))
    mail = {"to": "ann"}
    send(mail)
    send(mail)


def changed_attribute():
    account = Account("")
    for account.name in ("a", "b"):
        account.close()


def two_enums():
    send = tenure.effect(lambda kind: None)
    for kind in ("Email", "Sms"):
        send(enum.Enum(kind, "FIRST").FIRST)


def two_classes():
    send = tenure.effect(lambda message: None)
    for kind in ("Email", "Sms"):
        send(dataclasses.make_dataclass(kind, ["to"])("ann"))


@process
@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        (lambda: two_functions(tenure.effect), "its own name="),
        (lambda: two_functions(tenure.step), "its own name="),
        (lambda: closures(tenure.effect), "Pass them as arguments"),
        (lambda: closures(tenure.step), "Pass them as arguments"),
        (lambda: [Account(name).charge(1) for name in "ab"], "key=lambda self"),
        (lambda: [Account(name).refund(1) for name in "ab"], "key=lambda self"),
        (lambda: [Account(name).balance() for name in "ab"], "key=lambda self"),
        (reused_key, "key= that distinguishes"),
        (changes_its_argument, "Pass a copy"),
        (changed_attribute, "key= that distinguishes"),
        (two_enums, "key= that distinguishes"),
        (two_classes, "key= that distinguishes"),
        (lambda: Account("a").charge(object()), "compare cents (object)"),
        (lambda: Account("a").refund(None), "is None in this call"),
        (lambda: tenure.step(lambda value: None)(object()), "give it a key="),
        (lambda: draft("ann"), "draft(...) was never awaited"),
        (lambda: notify("ann"), "notify(...) was never awaited"),
        (lambda: double(f"Dear {notify('ann')}"), "notify(...) was never awaited"),
    ],
)
async def test_caught_usage_error_still_fails_the_run(address, mistake, remedy):
    def handler(run):
        with contextlib.suppress(Exception):
            mistake()

    async with triggered(address, handler) as job:
        failed = await job.reaches("FAILED")
    assert remedy in failed.error and failed.attempt == 1


@process
async def test_an_effect_that_calls_itself_raises(address):
    async with triggered(address, lambda run: tenure.effect(tenure.effect(lambda: None))()) as job:
        assert "Decorate it once" in (await job.doubt()).error


@process
async def test_mutating_effect_arguments_before_start_raises(address, mail):
    message = {}

    @tenure.effect(key=lambda message: message["to"])
    async def send(message):
        mail.send(message["to"])

    async def serve(to):
        message["to"] = to
        await send(message)

    async def handler(run):
        await asyncio.gather(serve("ann"), serve("bob"), return_exceptions=True)

    async with triggered(address, handler) as job:
        assert "another task has changed them" in (await job.reaches("FAILED")).error
    assert mail.received == ["bob"]


@process
async def test_effect_works_when_inner_decorator_injects_an_argument(address, mail):
    def send(server, to):
        server.send(to)

    supplied = tenure.effect(functools.wraps(send)(lambda *args: send(mail, *args)))

    def handler(run):
        for to in ("ann", "bob"):
            supplied(to)
            fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"]


@process
async def test_manually_started_thread_does_not_inherit_run_context(address, caplog):
    warn_once.cache_clear()
    raised = []

    def work():
        assert [double(1), double(2)] == [2, 4]
        try:
            Account("a").charge(1)
        except RuntimeError as error:
            raised.append(str(error))

    def handler(run):
        thread = threading.Thread(target=work)
        thread.start()
        thread.join()

    async with triggered(address, handler) as job:
        assert not (await job.reaches("FAILED")).progress.entries
    assert caplog.text.count("was called outside a run") == 1 and "ThreadPoolExecutor" in raised[0]


@process
async def test_async_forms_are_real_coroutine_functions(address):
    kinds = []

    async def handler(run):
        for function, *arguments in [(draft, "b"), (run.checkpoint, "c"), (notify, "d")]:
            call = function(*arguments)
            kinds.append(inspect.iscoroutinefunction(function) and inspect.iscoroutine(call))
            await asyncio.create_task(call)
            async with anyio.create_task_group() as group:
                group.start_soon(function, *arguments)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert kinds == [True] * 3


@process
@pytest.mark.parametrize("use", [lambda text: {"parts": [text]}, lambda text: f"Dear {text}"])
@pytest.mark.parametrize("decorator", [tenure.step, tenure.effect])
async def test_unawaited_step_fails_run_before_any_effect(address, use, decorator):
    sent = []

    @decorator(key="to")
    async def send(to, text):
        sent.append(text)

    async def handler(run):
        await send("ann", use(draft("ann")))

    async with triggered(address, handler) as job:
        failed = await job.reaches("FAILED")
    assert "draft(...) was never awaited" in failed.error and failed.attempt == 1
    assert not sent


@process
async def test_forgotten_await_fails_an_async_handler(address, caplog):
    async def handler(run):
        notify("ann")

    async with triggered(address, handler) as job:
        failed = await job.reaches("FAILED")
    assert "notify(...) was never awaited" in failed.error and failed.attempt == 1
    assert "notify(...) was never awaited" in caplog.text


@process
async def test_call_can_be_printed_before_it_is_awaited(address):
    async def handler(run):
        calls = [notify(to) for to in ("ann", "bob")]
        await asyncio.gather(*(asyncio.create_task(call, name=str(call)) for call in calls))

    async with triggered(address, handler) as job:
        assert len((await job.reaches("SUCCEEDED")).progress.entries) == 2


@process
async def test_checkpoint_without_await_is_logged(address, caplog):
    async def handler(run):
        run.checkpoint("page 1")

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert "run.checkpoint(...) was never awaited" in caplog.text


@process
async def test_effect_detail_omits_secrets_and_long_text(address):
    send = tenure.effect(lambda to, api_key, text: None)
    async with triggered(address, lambda run: send("ann", "sk-123", "word " * 100)) as job:
        (entry,) = (await job.reaches("SUCCEEDED")).progress.entries
    assert '"to": "ann"' in entry.detail and "sk-123" not in entry.detail and len(entry.detail) < 150
