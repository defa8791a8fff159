"""Which recorded loop a loop continues when its prompt has changed, on a real sidecar."""

import uuid

import pytest
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, bind_work
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind

from tests.client.durable.support import Sync, fail_first
from tests.client.models.days import today

pytestmark = pytest.mark.process

NOTICE = "although its prompt has changed"


class Writer:
    """An agent whose answer says what its prompt was built from."""

    def __init__(self, style):
        self.driver = IN_THREAD if isinstance(style, Sync) else IN_LOOP
        self.asked = []

    async def run(self, built="", constant="Write.", *, is_new=False, tool=None, between=lambda: None, message="go"):
        loop = Loop.start(Framework(), "writer", [message])

        async def ask():
            self.asked.append(built or constant)
            return [built or constant, uuid.uuid4().hex]

        async def act():
            return tool(words)

        prompt = f"{constant} {built}"
        answer, words = await loop.turn(
            self.driver, bind_work(self.driver, ask), prompt, built=built, is_agent_new=is_new
        )
        if tool is not None:
            await loop.tool(self.driver, 0, "send", words, Kind.EFFECT, bind_work(self.driver, act), repr)
        between()
        await loop.finish(self.driver)
        return answer


@pytest.fixture
def writer(style):
    return Writer(style)


@pytest.mark.parametrize("place", ["built", "constant"])
async def test_next_customer_gets_a_new_loop(start, writer, place):
    pending = ["ann", "bob"]
    written = {}

    async def handler(run):
        for name in list(pending):
            written[name] = await writer.run(**{place: name}, is_new=place == "constant")
            pending.remove(name)
            fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert written == {"ann": "ann", "bob": "bob"}


async def test_customers_keep_their_loops_through_a_deploy(start, writer, caplog):
    written = {}

    async def handler(run):
        for name in ("ann", "bob") if run.attempt == 1 else ("bob", "ann"):
            written[name] = await writer.run(name, f"Version {run.attempt}.")
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert written == {"ann": "ann", "bob": "bob"}
    assert writer.asked == ["ann", "bob"]
    assert NOTICE not in caplog.text


@pytest.mark.parametrize("is_finished", [True, False])
@pytest.mark.parametrize("text", ["At {}:30 PM", "On May {}, 2041", "2041-01-0{}"])
async def test_other_time_gets_a_new_loop(start, writer, text, is_finished):
    async def handler(run):
        await writer.run(text.format(run.attempt), between=lambda: is_finished or fail_first(run))
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert writer.asked == [text.format(1), text.format(2)]


@pytest.mark.parametrize("form", ["%Y-%m-%d", "%A, %B %d"])
async def test_todays_date_continues_a_finished_loop(start, writer, caplog, monkeypatch, form):
    async def handler(run):
        await writer.run(today(monkeypatch, run.attempt).strftime(form))
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert len(writer.asked) == 1
    assert NOTICE in caplog.text


async def test_loop_recorded_without_times_continues(start, writer, monkeypatch):
    async def handler(run):
        with monkeypatch.context() as patch:
            if run.attempt == 1:
                patch.setattr("tenure._models.loops.numbering.list_moments", lambda _: [])
            await writer.run(f"2041-01-0{run.attempt}")
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert writer.asked == ["2041-01-01"]


@pytest.mark.parametrize("is_sole", [True, False])
async def test_only_a_sole_unfinished_loop_takes_other_input(start, writer, caplog, is_sole):
    async def handler(run):
        if not is_sole:
            await writer.run(message="plan")
        await writer.run(f"balance {run.attempt}", between=lambda: fail_first(run))

    async with start(handler) as job:
        if is_sole:
            assert "the prompt of agent writer has changed" in (await job.doubt()).error
            await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert writer.asked == (["balance 1"] if is_sole else ["Write.", "balance 1", "balance 2"])
    assert (NOTICE in caplog.text) == is_sole


@pytest.mark.parametrize("text", ["balance {}", "2041-01-0{}", "May {}, 2041"])
async def test_one_answer_continues_the_recorded_loop(start, writer, mail, text):
    answers = []

    async def handler(run):
        answers.append(await writer.run(text.format(run.attempt), tool=mail.send))
        fail_first(run)

    async with start(handler) as job:
        hold = await job.settle(happened=True)
        assert "continues the recorded loop" in hold.error
        await job.reaches("SUCCEEDED")
    assert answers == [text.format(1)] * 2
    assert len(mail.received) == 1
