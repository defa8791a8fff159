"""An exception is an error even if it is falsy."""

import asyncio
from concurrent.futures import Future

import pytest
import tenure
from tenure import testing
from tenure._base.runtime.loop import wait
from tenure._base.tracebacks import list_causes


class Empty(Exception):
    def __len__(self):
        return 0


class Untrue(Exception):
    def __bool__(self):
        return False


pytestmark = pytest.mark.parametrize("falsy", [Empty, Untrue])


@pytest.fixture(params=["sync", "async"])
def is_async(request):
    return request.param == "async"


@pytest.fixture
def fail(falsy, is_async):
    def in_thread():
        raise falsy("broken")

    async def in_loop():
        raise falsy("broken")

    return in_loop if is_async else in_thread


def run(function, is_async, **given):
    async def handler(run):
        await function()

    return asyncio.run(testing.run(handler, **given)) if is_async else testing.run(lambda run: function(), **given)


def test_a_handler_fails_and_is_logged_with_its_traceback(fail, is_async, caplog):
    assert run(fail, is_async).state == "retrying"
    assert 'raise falsy("broken")' in caplog.text


def test_a_step_fails(fail, is_async):
    assert run(tenure.step(fail), is_async).state == "retrying"


def test_an_effect_is_in_doubt(fail, is_async):
    assert run(tenure.effect(fail), is_async, attempts=2).state == "held"


def test_a_failed_lookup_does_not_repeat_the_effect(fail, is_async):
    tries = []

    def pay():
        tries.append(1)
        raise TimeoutError

    async def pay_in_loop():
        pay()

    ended = run(tenure.effect(in_doubt=fail)(pay_in_loop if is_async else pay), is_async, attempts=2)
    assert "broken" in ended.error
    assert tries == [1]


def test_a_caught_error_is_replayed_with_its_cause(falsy):
    tries = []
    causes = []

    @tenure.step
    def read():
        tries.append(1)
        raise falsy("outer") from falsy("inner")

    @tenure.effect
    def fall_back():
        pass

    def handler(run):
        try:
            read()
        except falsy as error:
            causes.append([str(each) for each in list_causes(error)])
            fall_back()
        if len(causes) == 1:
            raise RuntimeError("once more")

    assert testing.run(handler, attempts=2).state == "succeeded"
    assert tries == [1]
    assert causes == [["outer", "inner"]] * 2


def test_an_error_reaches_a_waiting_thread(falsy):
    future = Future()
    future.set_exception(falsy())
    with pytest.raises(falsy):
        wait(future)
