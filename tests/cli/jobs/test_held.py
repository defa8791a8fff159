"""An operator reads many holds as groups, and settles a group with one answer."""

import asyncio
import json
import uuid

import pytest
from tenure.v1 import dedup_pb2, job_pb2

from sidecar.cli.terminal import prompts
from tests.cli.agent import agent
from tests.cli.jobs.test_explain import printed
from tests.services.work import BY, definition

pytestmark = pytest.mark.process


class Night:
    def __init__(self, terminal, worker):
        self.terminal = terminal
        self.worker = worker
        self.prefix = uuid.uuid4().hex
        self.jobs = f"'{self.prefix}-*'"
        self.keys = {}

    async def start(self, customer, **spec):
        name = f"{self.prefix}-{customer}"
        await self.worker.stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=[definition(name, **spec)]), timeout=10)
        await self.worker.stub.TriggerJob(job_pb2.TriggerJobRequest(tenant="default", name=name, **BY), timeout=10)
        return await self.worker.claim(name)

    async def hold(self, function, *customers):
        for each in customers:
            run = await self.start(each)
            self.keys[each] = await self.worker.doubt(run, function, each, "TimeoutError")
            await self.worker.complete(run)

    async def preview(self, options="--function email"):
        return (await self.terminal.paste(f"dedup resolve --job {self.jobs} {options}")).out

    async def left(self):
        return {each["detail"] for each in json.loads(await self.preview("--json"))["effects"]}


@pytest.fixture
async def night(terminal):
    async with agent(terminal.address()) as worker:
        made = Night(terminal, worker)
        await made.hold("email", "ann", "bob", "eve")
        await made.hold("look up", "joe")
        yield made


@pytest.mark.parametrize(
    ("answer", "state"), [("completed", "completed"), ("retry", "retryable"), ("failed", "failed")]
)
async def test_printed_commands_settle_one_group(terminal, night, answer, state):
    text = (await terminal.paste(f"job held {night.jobs}")).out
    assert "3  email in 3 jobs: it ended without a definite outcome" in text and len(text.splitlines()) == 7
    assert "@tenure.step" in (await terminal.paste(printed(text, "look up"))).out
    preview = (await terminal.paste(printed(text, "email") + " -o wide")).out
    assert [name for name, key in night.keys.items() if key in preview] == ["ann", "bob", "eve"]
    assert "3 effects settled" in (await terminal.paste(printed(preview, f"--as {answer}"))).out
    assert await night.left() == {"joe"}
    assert f": {state}, attempt 1" in (await terminal.paste(f"dedup get {night.keys['bob']}")).out


async def test_wide_and_json_list_each_hold(terminal, night):
    assert (await terminal.paste(f"job held {night.jobs} -o wide")).out.count("--as failed") == 4
    listed = json.loads((await terminal.paste(f"job held {night.jobs} --json")).out)
    assert [each["progress"]["entries"][0]["key"] for each in listed] == list(night.keys.values())


async def test_holds_without_doubts_are_grouped_too(terminal, night):
    for name in ("x", "y"):
        run = await night.start(name, delivery=job_pb2.DELIVERY_AT_MOST_ONCE)
        await night.worker.fail(run, "busy", retryable=True, not_now=True)
    text = (await terminal.paste(f"job held {night.jobs}")).out
    assert "2  in 2 jobs: the job runs at most once" in text
    assert "tenure job retry" in (await terminal.paste(printed(text, "explain"))).out


async def test_doubt_after_the_preview_is_left_out(terminal, night):
    command = printed(await night.preview(), "--as retry")
    await night.hold("email", "late")
    await terminal.paste(command)
    assert await night.left() == {"joe", "late"}


async def test_older_call_that_was_not_previewed_stops_the_command(terminal, night):
    slow = await night.start("slow")
    await night.worker.doubt(slow, "email", "slow", "TimeoutError")
    await night.hold("email", "fast")
    command = printed(await night.preview(), "--as retry")
    await night.worker.complete(slow)
    assert "has changed since" in (await terminal.paste(command, status=1)).err
    assert len(await night.left()) == 6


async def test_repeated_command_spares_the_next_attempt(terminal, night):
    command = printed(await night.preview("--function 'look up'"), "--as retry")
    await terminal.paste(command)
    run = await night.worker.claim(f"{night.prefix}-joe")
    await night.worker.doubt(run, "look up", "joe", "TimeoutError")
    await night.worker.complete(run)
    await terminal.paste(command, status=1)
    assert "joe" in await night.left()


async def test_partial_exception_is_answered_with_the_whole_call(terminal, night):
    calls = [json.dumps({"order": order, "note": "booked by a host " * 5}) for order in (48550, 4855)]
    run = await night.start("shop")
    for call in calls:
        await night.worker.doubt(run, "book", call, "TimeoutError")
    await night.worker.complete(run)
    preview = await night.preview("--function book")
    assert preview.index("@tenure.step") > preview.rindex("--as ")
    command = printed(preview, "--as retry")
    error = (await terminal.paste(f"{command} --except 4855", status=2)).err
    corrected = (await terminal.paste(error.partition("tenure ")[2].strip())).out
    await terminal.paste(printed(corrected, "--as retry"))
    assert await night.left() & set(calls) == {calls[1]}


async def test_exceptions_stay_in_doubt(terminal, night):
    command = printed(await night.preview(), "--as retry")
    assert "matches no selected" in (await terminal.paste(f"{command} --except anne", status=2)).err
    await terminal.paste(f"{command} --except ann --except {night.keys['eve']}")
    assert await night.left() == {"ann", "eve", "joe"}


@pytest.mark.parametrize(
    "options",
    [
        "--as retry --reason x --yes", "--as retry --reason x --previewed x", "--as retry --previewed {}",
        "--as forget --reason x --previewed {}", "--as new-path --reason x --previewed {}", "key", "--attempt 1",
        "--as completed --result sent --reason x --previewed {}",
    ],
)  # fmt: skip
async def test_wrong_usage_settles_nothing(terminal, night, options):
    code = json.loads(await night.preview("--json"))["previewed"]
    await terminal.paste(f"dedup resolve --job {night.jobs} {options.format(code)}", status=2)
    assert len(await night.left()) == 4


async def test_different_questions_share_no_answer(terminal, night):
    run = await night.start("changed")
    await night.worker.change_path(run)
    await night.worker.complete(run)
    mixed = await night.preview()
    assert "--as" not in mixed
    preview = (await terminal.paste(printed(mixed, "changed-call"))).out
    assert "earlier: email (old)" in preview
    await terminal.paste(printed(preview, "--as new-path"))
    assert await night.left() == set(night.keys)


@pytest.mark.parametrize("agrees", [True, False])
async def test_prompt_covers_only_what_it_showed(terminal, night, monkeypatch, agrees):
    loop = asyncio.get_running_loop()

    async def meanwhile():
        await night.hold("email", "late")
        request = dedup_pb2.ResolveRecordRequest(tenant="default", key=night.keys["ann"], attempt=1, **BY)
        request.resolution = dedup_pb2.RESOLUTION_FAILED
        await night.worker.dedup.ResolveRecord(request, timeout=10)
        return agrees

    monkeypatch.setattr(prompts, "is_interactive", lambda _: True)
    monkeypatch.setattr(prompts, "confirm", lambda *_: asyncio.run_coroutine_threadsafe(meanwhile(), loop).result())
    await terminal.paste(f"dedup resolve --job {night.jobs} --as retry --reason x", status=0 if agrees else 1)
    assert await night.left() == ({"late"} if agrees else {"late", "bob", "eve", "joe"})
    assert ": failed, attempt 1" in (await terminal.paste(f"dedup get {night.keys['ann']}")).out
