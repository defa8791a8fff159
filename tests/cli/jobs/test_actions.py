"""Every action that a story offers works: as the command that the CLI prints, and as the request in the story."""

import uuid

import grpc.aio
import pytest
from tenure.v1 import dedup_pb2, job_pb2, story_pb2

from sidecar.cli.jobs import review
from sidecar.cli.terminal.stubs import find_rpc
from sidecar.text import display
from tests.cli.agent import agent
from tests.services.work import BY, definition

pytestmark = pytest.mark.process


class Scene:
    """A job with one occurrence. Each method from ``at_most_once`` on is a word of the table below."""

    def __init__(self, terminal, channel, worker):
        self.terminal = terminal
        self.channel = channel
        self.worker = worker
        self.name = f"job-{uuid.uuid4().hex}"

    async def send(self, request):
        return await find_rpc(self.channel, request)(request, timeout=10)

    async def apply(self, **spec):
        await self.send(job_pb2.ApplyJobsRequest(jobs=[definition(self.name, **spec)]))

    async def tell(self):
        named = {"due_wall_ms": self.row.due_wall_ms, "sequence": self.row.sequence}
        return await self.send(story_pb2.GetStoryRequest(tenant="default", job=self.name, **named))

    async def carry_out(self, action, *, by_command):
        field = action.WhichOneof("request")
        if by_command or not field:
            command = review.command(action, self.row, "")
            assert command in (await self.terminal.paste(f"explain {self.name} {self.row.due_wall_ms}")).out
            confirmation = " --yes" * (action.name == "retry_from_step")
            await self.terminal.paste(command.removeprefix("tenure ").replace("''", "7") + confirmation)
            return
        request = getattr(action, field)
        request.MergeFrom(type(request)(**BY))
        if action.takes_result:
            request.result = b"7"
        await self.send(request)

    async def hold(self, suffix, **placement):
        earlier = await self.worker.doubt(self.run, "email", "old", "TimeoutError")
        await self.terminal.paste(f"dedup resolve {earlier} --attempt 1 --as completed --result 1 --reason x")
        owner = {"tenant": "default", "session_id": self.worker.session, "key": self.run.idempotency_key + suffix}
        await self.send(
            dedup_pb2.BeginRecordRequest(**owner, name="new", placement={"stands_for": earlier, **placement})
        )
        await self.send(dedup_pb2.FailRecordRequest(**owner, attempt=1, in_doubt=True))

    async def at_most_once(self):
        await self.apply(delivery=job_pb2.DELIVERY_AT_MOST_ONCE)

    async def trigger(self):
        self.row = (await self.send(job_pb2.TriggerJobRequest(tenant="default", name=self.name, **BY))).occurrence

    async def claim(self):
        self.run = await self.worker.claim(self.name)

    async def start(self):
        await self.trigger()
        await self.claim()

    async def lose(self):
        await self.trigger()
        async with agent(self.terminal.address()) as lost:
            await lost.claim(self.name)

    async def doubt(self):
        self.key = await self.worker.doubt(self.run, "email", "ann", "TimeoutError")

    async def change(self):
        await self.worker.change_path(self.run)

    async def lose_turn(self):
        await self.hold("-turn-1a-lost")

    async def leave_path(self):
        await self.hold("-path", whole_path=True)

    async def settle(self):
        await self.terminal.paste(f"dedup resolve {self.key} --attempt 1 --as completed --reason x")

    async def step(self):
        await self.worker.step(self.run, "draft", "ann", 0)

    async def checkpoint(self):
        await self.send(job_pb2.CheckpointRunRequest(**self.worker._named(self.run), state=b"1"))

    async def reject(self):
        await self.worker.reject(f"{self.run.idempotency_key}/email")

    async def complete(self):
        await self.worker.complete(self.run)

    async def fail(self):
        await self.worker.fail(self.run, "KeyError", retryable=False)

    async def defer(self):
        await self.worker.fail(self.run, "busy", retryable=True, not_now=True)

    async def stop(self):
        await self.worker.fail(self.run, "stopped", retryable=True, worker_stopped=True)

    async def pause(self):
        await self.terminal.paste(f"pause {self.name} --reason x")

    async def kill(self):
        await self.terminal.paste(f"kill {self.name} --reason x")

    async def delete(self):
        await self.terminal.paste(f"job delete {self.name} --reason x --yes")


@pytest.fixture
async def scene(terminal):
    async with grpc.aio.insecure_channel(terminal.address()) as channel, agent(terminal.address()) as worker:
        made = Scene(terminal, channel, worker)
        await made.apply()
        yield made


def offered(story):
    return [*(action for question in story.questions for action in question.actions), *story.actions]


def state_of(told):
    return "held" if told.occurrence.held else display.enum(told.occurrence, "state")


OUTCOMES = ("happened", "not_happened", "failed")
CONTINUE = {"retry": "pending", "give_up": "failed"}
# What has happened, the cause, and the state that each offered action leads to.
SCENES = [
    ("start", "running", {"interrupt": "running"}),
    ("trigger pause", "awaits switch", {"end_switch": "pending"}),
    ("trigger kill", "not finished", {"end_switch": "skipped", "retry": "pending"}),
    ("start doubt complete", "effect in doubt", dict.fromkeys(OUTCOMES, "retrying")),
    ("start doubt complete kill", "effect in doubt", dict.fromkeys(OUTCOMES, "held")),
    ("start doubt complete delete", "effect in doubt", dict.fromkeys(OUTCOMES, "cancelled")),
    ("start change complete", "changed call", dict.fromkeys(("happened", "not_happened", "new_path"), "retrying")),
    ("start lose_turn complete", "changed call", dict.fromkeys(("not_happened", "new_path"), "retrying")),
    ("start leave_path complete", "left path", {"new_path": "retrying", "give_up": "failed"}),
    ("start doubt complete kill settle", "settled killed", {"end_switch": "held", **CONTINUE}),
    ("at_most_once start doubt complete settle", "settled at most once", CONTINUE),
    ("at_most_once start defer", "deferred at most once", CONTINUE),
    ("at_most_once start stop", "stopped at most once", CONTINUE),
    ("at_most_once lose", "outcome unknown", {"succeeded": "succeeded", **CONTINUE}),
    ("at_most_once lose delete", "outcome unknown", {"succeeded": "succeeded", "give_up": "failed"}),
    ("at_most_once start step fail pause", "error", {"retry": "pending", "retry_from_step": "pending"}),
    ("start step checkpoint fail", "error", {"retry": "pending"}),
    ("start doubt complete settle claim fail", "missing result", {"add_result": "failed", "retry": "pending"}),
    ("start reject complete", "effects not done", {"retry": "pending"}),
]


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize(("events", "cause", "states", "name"), [(*each, name) for each in SCENES for name in each[2]])
async def test_offered_action_works(scene, events, cause, states, name, by_command):
    for event in events.split():
        await getattr(scene, event)()
    story = (await scene.tell()).story
    actions = {each.name: each for each in offered(story)}
    assert (display.enum(story, "cause"), set(actions)) == (cause, set(states))
    if actions[name].blocked:
        await scene.carry_out(actions["end_switch"], by_command=by_command)
    await scene.carry_out(actions[name], by_command=by_command)
    told = await scene.tell()
    assert state_of(told) == states[name]
    assert name == "interrupt" or actions[name] not in offered(told.story)
    if story.afterwards and name != "give_up":
        assert {"retrying": "continues"}.get(states[name], states[name]) in story.afterwards


@pytest.mark.parametrize("origin", ["trigger", "backfill"])
async def test_work_that_cannot_be_retried_starts_anew(scene, origin):
    await scene.apply(schedule={"cron": "0 0 1 1 *"}, delivery=job_pb2.DELIVERY_AT_MOST_ONCE)
    if origin == "trigger":
        await scene.trigger()
    else:
        await scene.terminal.paste(f"job backfill {scene.name} 2020-01-01T00:00:00Z 2020-01-02T00:00:00Z --reason x")
    await scene.claim()
    await scene.fail()
    await scene.pause()
    found = await scene.send(job_pb2.ExplainOccurrenceRequest(tenant="default", job=scene.name))
    (row,) = found.occurrences
    # Only a full cluster evicts an occurrence's inputs.
    row.can_retry = False
    row.no_retry_cause = "records_gone"
    actions = review.diagnose(row, found.job).actions
    assert [(each.name, each.blocked) for each in actions] == [("end_switch", False), (origin, True)]
    for action in actions:
        await scene.terminal.paste(review.command(action, row, "").removeprefix("tenure "))
    await scene.claim()
