"""Every action that a story offers works: as the command that the CLI prints, and as the request in the story."""

import uuid
from contextlib import AsyncExitStack

import grpc.aio
import pytest
from tenure.v1 import dedup_pb2, job_pb2, story_pb2

from sidecar.cli import explain_summary
from sidecar.cli.jobs import review
from sidecar.cli.terminal.stubs import find_rpc
from sidecar.text import display
from tests.cli.agent import agent
from tests.cli.jobs.conftest import Terminal
from tests.client.budget_helpers import set_budget
from tests.end_to_end.operating import command as run_command
from tests.services.work import BY, definition
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

UNCONFIRMED = {"tokens": 1_000, "causes": [{"code": "timeout", "count": 1}]}


class Scene:
    """A job with one occurrence. Each method from ``at_most_once`` on is a word of the table below."""

    def __init__(self, folders, capsys, cleanup):
        self.folders = folders
        self.capsys = capsys
        self.cleanup = cleanup
        self.name = f"job-{uuid.uuid4().hex}"

    async def connect(self, terminal):
        self.terminal = terminal
        self.channel = await self.cleanup.enter_async_context(grpc.aio.insecure_channel(terminal.address()))
        self.worker = await self.cleanup.enter_async_context(agent(terminal.address()))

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
            told = await self.tell()
            is_wide = action.name == "retry_from_step"
            command = (review if is_wide else explain_summary).command(action, told.occurrence, "")
            if action.name == "settle_cost":
                command = told.story.settle_command
            explain = f"explain {self.name} {self.row.due_wall_ms}" + " -o wide" * is_wide
            text = (await self.terminal.paste(explain)).out
            if action.name == "raise_budget":
                [command] = [each for each in text.splitlines() if each.startswith("tenure budget raise ")]
                command = command.partition(" --address ")[0]  # like the other commands here
            assert command in text
            assert is_wide or (text.count("\n") <= 24 and len(command.replace(self.name, "mail")) <= 120), text
            confirmation = " --yes" * (action.name in ("retry_from_step", "settle_cost"))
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

    async def exhaust(self, when_spent, **report):
        await set_budget(self, self.name, 1_000, when_spent=when_spent)
        await self.apply(budget=self.name, estimated_tokens=100)
        await self.start()
        await self.send(job_pb2.CompleteRunRequest(**self.worker._named(self.run), spent={"tokens": 1_000}, **report))

    async def claim_nothing(self):
        """The budget is checked when a worker could start the run."""
        claim = job_pb2.ClaimRunRequest(tenant="default", session_id=self.worker.session, jobs=[self.name], wait_ms=0)
        assert not (await self.send(claim)).HasField("run")

    async def at_most_once(self):
        await self.apply(delivery=job_pb2.DELIVERY_AT_MOST_ONCE)

    async def needs_approval(self):
        await self.apply(approval={"required": "APPROVAL_REQUIRED_ALWAYS"})

    async def budget_waits(self):
        await self.exhaust("WHEN_SPENT_WAIT")

    async def budget_asks(self):
        await self.exhaust("WHEN_SPENT_ASK")

    async def cost_waits(self):
        await self.exhaust("WHEN_SPENT_WAIT", in_doubt=UNCONFIRMED)

    async def ask(self):
        refund = job_pb2.ActionRequest(key="ann", function="refund", arguments="{}")
        await self.worker.fail(self.run, "asked", retryable=True, actions=[refund])

    async def restore(self):
        """Move to a new cluster that starts from a backup of this one, and resume its fleet."""
        folder = self.folders.mktemp("r")
        await self.terminal.paste(f"backup save {folder}/backup")
        socket = folder / "operator.sock"
        node = sidecars.one(folder, cluster_id="c2", socket=socket, tenants="default,acme,big")
        await run_command("backup", "restore", folder / "backup", **node.settings)
        node.start()
        self.cleanup.callback(node.kill)
        await node.ready()
        await self.connect(Terminal(folder, self.capsys))
        await self.terminal.paste("resume --fleet --reason x")

    async def retry(self):
        actions = {each.name: each for each in (await self.tell()).story.actions}
        await self.carry_out(actions["retry"], by_command=False)

    async def begin(self):
        owner = {"tenant": "default", "session_id": self.worker.session, "key": f"{self.run.idempotency_key}/email"}
        await self.send(dedup_pb2.BeginRecordRequest(**owner, name="email", owner_loss="OWNER_LOSS_POLICY_UNKNOWN"))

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
async def scene(terminal, tmp_path_factory, capsys):
    async with AsyncExitStack() as cleanup:
        made = Scene(tmp_path_factory, capsys, cleanup)
        await made.connect(terminal)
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
    ("budget_waits trigger claim_nothing", "awaits budget", {"raise_budget": "pending"}),
    ("cost_waits trigger claim_nothing", "awaits cost", {"settle_cost": "pending"}),
    ("budget_asks trigger claim_nothing", "awaits approval", {"approve": "pending", "reject": "skipped"}),
    ("needs_approval trigger", "awaits approval", {"approve": "pending", "reject": "skipped"}),
    ("start ask", "awaits approval", {"approve": "retrying", "reject": "retrying"}),
    ("trigger restore", "outcome unknown", {"succeeded": "succeeded", **CONTINUE}),
    (
        "start restore retry claim begin complete",
        "effect in doubt",
        dict.fromkeys((*OUTCOMES, "stopped_before"), "retrying"),
    ),
]


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize(("events", "cause", "states", "name"), [(*each, name) for each in SCENES for name in each[2]])
async def test_offered_action_works(scene, events, cause, states, name, by_command):
    # The job is busy: it has an earlier failure, and later work unless it is stopped.
    for event in ("start", "fail", *events.split()):
        await getattr(scene, event)()
    if {"delete", "pause", "kill"}.isdisjoint(events.split()):
        await scene.send(job_pb2.TriggerJobRequest(tenant="default", name=scene.name, **BY))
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


@pytest.mark.parametrize(("in_doubt", "remedy"), [(None, "raise_budget"), (UNCONFIRMED, "settle_cost")])
async def test_work_that_a_budget_skipped_runs_after_its_actions(scene, in_doubt, remedy):
    await scene.exhaust("WHEN_SPENT_SKIP", in_doubt=in_doubt)
    # A budget skips only recurring work.
    await scene.apply(budget=scene.name, estimated_tokens=100, schedule={"interval": {"every_ms": 1_000}})
    request = job_pb2.ListOccurrencesRequest(tenant="default", job=scene.name, state="OCCURRENCE_STATE_SKIPPED")

    async def has_skipped():
        await scene.claim_nothing()
        return bool((await scene.send(request)).occurrences)

    await eventually(has_skipped)
    await scene.apply(budget=scene.name, estimated_tokens=100)
    await scene.claim_nothing()
    scene.row = (await scene.send(request)).occurrences[-1]
    actions = (await scene.tell()).story.actions
    assert [each.name for each in actions] == [remedy, "retry"]
    for action in actions:
        await scene.carry_out(action, by_command=True)
    await scene.claim()
    assert state_of(await scene.tell()) == "running"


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
