"""Clusters with a problem, and functions that paste the commands printed for it."""

from __future__ import annotations

import asyncio
import io
import re
import shlex
from contextlib import AsyncExitStack, redirect_stdout

import pytest
from tenure.v1 import budget_pb2, budget_pb2_grpc, dedup_pb2, job_pb2

from sidecar.cli.app import run
from sidecar.core.jobs.runs import crashes, ends
from sidecar.core.jobs.runs.progress import UNRECORDED
from sidecar.core.kernel.levels import LEVEL
from sidecar.services.diagnoses import health
from sidecar.services.overview import operations
from tests.cli.agent import Agent
from tests.cli.agent import agent as polling_agent
from tests.cli.shell import Output
from tests.client.budget_helpers import set_budget
from tests.services.api import DEADLINE_S, open_session
from tests.services.cluster import running_cluster
from tests.services.overview import sickness
from tests.services.work import apply, assigned, definition, machine, set_switch, trigger, worker
from tests.support.waiting import eventually

GONE = None
# Each method of Scene, with words of its sentence, words that its command prints, and the values that it covers.
CASES = {
    "in_doubt": ("is held for review: send is in doubt (timed out).", "in doubt  send (to ann)", "DOUBT_CAUSE_ERROR"),
    "two_in_doubt": ("2 occurrences of mail are held", "2 effects selected", "JOB_CAUSE_HELD ATTENTION_KIND_HELD"),
    "agent_lost": ("because its agent was lost", "Its agent was lost or disconnected", "DOUBT_CAUSE_AGENT_LOST"),
    "restored": ("after the restored backup", "--as stopped-before", "DOUBT_CAUSE_RESTORED"),
    "held_turn": ("recorded answer for ask is lost", "Ask the model", "DOUBT_CAUSE_HELD_TURN"),
    "left_path": ("has left its recorded path", "--as new-path", "DOUBT_CAUSE_LEFT_PATH"),
    "identical_call": ("pay was called twice", "Merge the calls into one", "DOUBT_CAUSE_IDENTICAL_CALL"),
    "unrestored_state": ("the replay of pay lacks a change", "2 effects selected", "DOUBT_CAUSE_UNRESTORED_STATE"),
    "other_inputs": ("pay has a stored outcome for other inputs", "does NOT run", "DOUBT_CAUSE_OTHER_INPUTS"),
    "changed_call": ("email may repeat an earlier call", "email (new)", "DOUBT_CAUSE_CHANGED_CALL"),
    "key_in_doubt": (
        "A key of tenant default is in doubt outside a job (timed out).",
        "charge/0",
        "ATTENTION_KIND_KEYS",
    ),
    "keys_in_doubt": ("12 keys of tenant default are in doubt", "charge/11", ""),
    "held": ("held for review: its replica was lost", "to=ann", ""),
    "failed": ("1 occurrence of mail failed (no route).", "no route", "JOB_CAUSE_FAILED ATTENTION_KIND_FAILED"),
    "failed_twice": ("2 occurrences of mail failed", "2  failed: no route", ""),
    "failed_jobs": ("2 occurrences of 2 jobs failed", "2  failed: no route", ""),
    "missed": ("missed: it could not start or continue", "missed", "JOB_CAUSE_MISSED ATTENTION_KIND_MISSED"),
    "paused_itself": ("Repeated failures have paused mail", GONE, "JOB_CAUSE_AUTOMATIC_PAUSE"),
    "paused_jobs": ("Repeated failures have paused 2 jobs", "2 jobs", ""),
    "failed_at_most_once": ("2 occurrences of 2 jobs failed", "--repeat-at-most-once", ""),
    "two_held": ("2 occurrences of mail are held", "to=ann", ""),
    "two_budgets": ("2 budgets are exhausted, and block 2 jobs.", "tenure budget raise ann", ""),
    "no_budget": ("Budget lab does not exist", "there is no budget lab", "JOB_CAUSE_BUDGET_MISSING"),
    "lowered_cap": ('Job mail is blocked: the budget "lab" has $0 left', GONE, "JOB_CAUSE_BUDGET_EXHAUSTED"),
    "idle_budget": ("lab is exhausted", GONE, "ATTENTION_KIND_BUDGETS"),
    "nearly_empty": ("Job mail is blocked", GONE, ""),
    "nearly_empty_with_slot": ("Job mail is blocked", GONE, ""),
    "dear_next_run": ("Job mail is blocked", GONE, ""),
    "no_worker": ("No agent serves mail.", "serves", "JOB_CAUSE_NO_WORKER ATTENTION_KIND_BLOCKED"),
    "no_worker_ahead": ("No agent serves mail.", "Start the program", ""),
    "no_slot": ("No agent has a free slot for mail.", "slot", "JOB_CAUSE_NO_FREE_SLOT"),
    "waiting": ("has waited for over a minute", "waits for the occurrence", "JOB_CAUSE_WAITING"),
    "clock_was_ahead": ("A clock was ahead, so mail is not due", "clock-repair.yaml", ""),
    "overdue": ("mail is overdue", "should have succeeded", "JOB_CAUSE_OVERDUE"),
    "failing_terms": ("3 recent terms", "KeyError", "ELECTION_PROBLEM_FAILING ATTENTION_KIND_ELECTIONS"),
    "no_leader": ("there is no leader", "tenure lease retire", "ELECTION_PROBLEM_NO_LEADER"),
    "stalled": ("its leader is stalled", GONE, "ELECTION_PROBLEM_STALLED"),
    "failing_replica": ("keeps failing", "disk full", "ATTENTION_KIND_REPLICAS"),
    "unproven_replica": ("all 2 failures were on one replica, inbox on web-1 (pid 4711).", "disk full", ""),
    "dying_agent": ("(pid 4711) was lost while running mail; that agent keeps losing replicas", "DYING", ""),
    "losing": ("An occurrence of mail has lost 5 replicas in a row", GONE, ""),
    "crashed": ("is held for review: it probably crashes each replica that runs it", "probably crash another", ""),
    "lost_for_good": ("1 occurrence of mail may or may not have finished", "Do not run it again before", ""),
    "stuck_handler": ("is stuck", "is stuck", ""),
    "stuck_loop": ("is stuck", "mail.py:7", ""),
    "stuck_standby": ("is stuck", "mail.py:7", ""),
    "lost_node": ("is unreachable; work continues while a majority is up (now 2 of 3)", "NO", "ATTENTION_KIND_NODES"),
    "pause": ("mail is paused (a move).", "a move", "SWITCH_MODE_PAUSE SWITCH_SCOPE_JOB"),
    "drain": ("Tenant other is draining", "a move", "SWITCH_MODE_DRAIN SWITCH_SCOPE_TENANT"),
    "kill": ("The fleet is killed", "a move", "SWITCH_MODE_KILL SWITCH_SCOPE_FLEET"),
    "many_switches": ("4 switches", "a move", ""),
}
PARALLEL = {"overlap_policy": "OVERLAP_POLICY_ALLOW", "concurrent_max": 8}
YEARLY = {"interval": {"every_ms": 365 * 86_400_000}}
EACH_SECOND = {"interval": {"every_ms": 1_000}}


async def paste(command: str) -> Output:
    with redirect_stdout(io.StringIO()) as text:
        status = await asyncio.to_thread(run, shlex.split(command)[1:])
    return Output(status, text.getvalue())


class Scene:
    """The job "mail" has succeeded before each problem. It succeeds afterwards too, if the problem lets it run."""

    def __init__(self, cluster, agent, patch, cleanup):
        self.cluster, self.agent, self.patch, self.cleanup = cluster, agent, patch, cleanup
        self.stubs = cluster.stubs(cluster.leader, local=True)

    async def define(self, name="mail", **spec):
        await apply(self.stubs, definition(name, **spec), actor="ann")

    async def queue(self, name="mail", to="ann"):
        await trigger(self.stubs, name, payload=f'{{"to": "{to}"}}'.encode())

    async def start(self, name="mail", to="ann"):
        await self.queue(name, to)
        return await self.agent.claim(name)

    async def succeed(self):
        await self.agent.complete(await self.start(to="bob"))

    async def serve(self, slots=1):
        return await self.cleanup.enter_async_context(worker(self.stubs, ["mail"], slots, ttl_ms=600_000))

    async def extend(self, started, **amounts):
        holder = {"session_id": self.agent.session, "run_id": started.run_id, "token": started.token}
        request = budget_pb2.ExtendShareRequest(tenant="default", **holder, **amounts)
        return await budget_pb2_grpc.BudgetServiceStub(self.stubs.channel).ExtendShare(request, timeout=DEADLINE_S)

    async def advice(self, words):
        """Wait for the entry with these words, and return its only command."""
        found = []

        async def is_listed():
            entries = (await paste("tenure status")).text.split("\n\n")
            found[:] = [each for each in entries if words in each.partition("\n")[0]]
            return bool(found)

        await eventually(is_listed, what=words)
        assert len(found[0].splitlines()) <= 3 and found[0].count("$") <= 2
        assert len(found[0].splitlines()[-1]) <= 80
        [command] = Output(0, found[0]).commands
        return command

    async def in_doubt(self, error="timed out"):
        started = await self.start()
        await self.agent.doubt(started, "send", "to ann", error)
        await self.agent.fail(started, "timed out", retryable=True)
        await self.succeed()

    async def two_in_doubt(self):
        await self.in_doubt()
        await self.in_doubt()

    async def hold_call(self, kind):
        started = await self.start()
        await self.agent.hold(started, kind, "pay", "why")
        await self.agent.complete(started)
        await self.succeed()

    async def identical_call(self):
        await self.hold_call("merge")

    async def other_inputs(self):
        await self.hold_call("inputs")

    async def unrestored_state(self):
        await self.hold_call("state")
        await self.hold_call("state")

    async def restored(self):
        await self.in_doubt(UNRECORDED)

    async def begin(self, agent, key, **fields):
        owner = {"tenant": "default", "session_id": agent.session, "key": key}
        await agent.dedup.BeginRecord(dedup_pb2.BeginRecordRequest(**owner, **fields), timeout=DEADLINE_S)
        return owner | {"attempt": 1}

    async def key_in_doubt(self, key="charge/0"):
        request = dedup_pb2.FailRecordRequest(**await self.begin(self.agent, key), in_doubt=True, error="timed out")
        await self.agent.dedup.FailRecord(request, timeout=DEADLINE_S)

    async def keys_in_doubt(self):
        for number in range(12):
            await self.key_in_doubt(f"charge/{number}")

    async def agent_lost(self):
        await self.queue()
        async with polling_agent(self.cluster.leader.address) as lost:
            await self.begin(
                lost,
                f"{(await lost.claim('mail')).idempotency_key}/send",
                name="send",
                owner_loss="OWNER_LOSS_POLICY_UNKNOWN",
            )
        await self.succeed()

    async def held_turn(self, suffix="ask-turn-1f-lost", **placement):
        started = await self.start()
        old = await self.begin(self.agent, f"{started.idempotency_key}/send", name="send")
        await self.stubs.dedup.CompleteRecord(dedup_pb2.CompleteRecordRequest(**old), timeout=DEADLINE_S)
        placement["stands_for"] = old["key"]
        new = await self.begin(self.agent, f"{started.idempotency_key}/{suffix}", name="ask", placement=placement)
        await self.stubs.dedup.FailRecord(dedup_pb2.FailRecordRequest(**new, in_doubt=True), timeout=DEADLINE_S)
        await self.agent.complete(started)
        await self.succeed()

    async def left_path(self):
        await self.held_turn("path", whole_path=True)

    async def changed_call(self):
        started = await self.start()
        await self.agent.change_path(started)
        await self.agent.complete(started)
        await self.succeed()

    async def held(self):
        await self.define(delivery="DELIVERY_AT_MOST_ONCE")
        await self.queue()
        async with polling_agent(self.cluster.leader.address) as lost:
            await lost.claim("mail")
        await self.succeed()

    async def failed(self, name="mail"):
        await self.agent.fail(await self.start(name), "no route", retryable=False)
        await self.succeed()

    async def failed_twice(self):
        await self.failed()
        await self.failed()

    async def failed_jobs(self):
        await self.define("mail-eu")
        await self.failed("mail-eu")
        await self.failed()

    async def missed(self):
        await self.define(schedule=EACH_SECOND, starting_deadline_ms=1_000)

    async def paused_itself(self, name="mail"):
        await self.define(name, pause_after_failures=1)
        started = await self.start(name)
        await self.queue(name)
        await self.agent.fail(started, "no route", retryable=False)

    async def paused_jobs(self):
        await self.paused_itself()
        await self.paused_itself("mail-eu")

    async def failed_at_most_once(self):
        for name in ("pay-ann", "pay-bob"):
            await self.define(name, delivery="DELIVERY_AT_MOST_ONCE")
            await self.failed(name)

    async def two_held(self):
        await self.held()
        await self.held()

    async def two_budgets(self):
        for name in ("ann", "bob"):
            await set_budget(self.stubs, name, 1_000, "USD_MICROS")
            await self.define(f"task-{name}", budget=name, estimated_cost_micros=6_000, schedule=YEARLY)

    async def clock_was_ahead(self):
        clock = self.cluster.leader.runtime.clock
        with self.patch.context() as fault:
            fault.setattr(clock, "wall_ms", lambda read=clock.wall_ms: read() + 2 * 86_400_000)
            await self.define(schedule=EACH_SECOND)

    async def no_budget(self):
        await self.define(budget="lab")

    async def budget(self, micros):
        await set_budget(self.stubs, "lab", micros, "USD_MICROS")
        await self.define(budget="lab", estimated_cost_micros=6_000, **PARALLEL)

    async def idle_budget(self):
        await self.budget(1_000_000)
        await self.extend(await self.start(), spent={"usd_micros": 167_675})
        await self.budget(10_000)

    async def lowered_cap(self):
        await self.idle_budget()
        await self.queue()
        claim = job_pb2.ClaimRunRequest(tenant="default", session_id=self.agent.session, jobs=["mail"])
        assert not (await self.stubs.job.ClaimRun(claim, timeout=DEADLINE_S)).HasField("run")

    async def nearly_empty(self):
        await self.budget(105_000)
        first, _ = await self.start(), await self.start()
        assert (await self.extend(first, needed={"usd_micros": 100_000})).held_by_others
        await self.agent.fail(
            first, "budget", retryable=True, not_now=True, retry_after_ms=1, spent={}, needed={"usd_micros": 100_000}
        )

    async def nearly_empty_with_slot(self):
        await self.nearly_empty()
        await (await self.serve()).do(2, serve_jobs=job_pb2.ServeJobsRequest(jobs=["mail"], slots=1, plain_keys=True))
        await eventually(lambda: machine(self.cluster).count_budget_waiters(("default", "lab")))

    async def dear_next_run(self):
        await self.budget(1_000_000)
        await self.define(budget="lab", estimated_cost_micros=30_000_000, schedule=YEARLY)

    async def no_worker(self):
        await self.queue()

    async def no_worker_ahead(self):
        await self.define(schedule=YEARLY)

    async def waiting(self, slots=2):
        self.patch.setattr(health, "LATE_MS", 0)
        await self.queue()
        await assigned(await self.serve(slots))
        await self.queue()

    async def no_slot(self):
        await self.define(**PARALLEL)
        await self.waiting(slots=1)

    async def overdue(self):
        await self.serve()
        await self.define(schedule=EACH_SECOND, expected_within_ms=1_000)

    async def approval(self):
        await self.define(approval={"required": "APPROVAL_REQUIRED_ALWAYS"}, **PARALLEL)
        await self.queue()

    async def approvals(self):
        await self.approval()
        await self.queue()

    async def failing_terms(self):
        await sickness.fail_terms(self.cluster, "poller", "KeyError")

    async def no_leader(self):
        await sickness.abandon(self.cluster, "poller", self.patch)

    async def stalled(self):
        await self.cleanup.enter_async_context(sickness.stalled_leader(self.cluster, "poller", "poller.py:12"))

    async def failing_replica(self):
        await sickness.fail_on_one_replica(self.cluster, "disk full")
        await self.agent.complete(await self.start("sync-d"))

    async def unproven_replica(self):
        broken = await sickness.start_worker(self.cluster)
        for _ in range(2):
            await self.queue()
            await broken.fail(await broken.claim("mail"), "disk full", retryable=False)

    async def losing(self, times=5):
        self.patch.setattr(ends, "DISTURBED_WAIT_MS", 0)
        self.patch.setattr(crashes, "WAIT_MAX_MS", 0)
        await self.define(retry={"initial_ms": 1, "max_ms": 1})
        await self.queue()
        for _ in range(times):
            async with polling_agent(self.cluster.leader.address) as lost:
                await lost.claim("mail")

    async def crashed(self):
        self.patch.setattr(crashes, "_proof_ms", lambda _: 0)
        await self.losing(0)
        for _ in range(5):
            await sickness.die_in_a_run(self.cluster, "mail")
        replacement = await sickness.start_worker(self.cluster)
        await self.queue()
        await replacement.complete(await replacement.claim("mail"))

    async def lost_for_good(self):
        await self.losing(ends.DISTURBED_MAX)
        await self.succeed()

    async def dying_agent(self):
        await self.losing(0)
        for _ in range(3):
            await sickness.die_in_a_run(self.cluster, "mail")

    async def stuck_loop(self, **work):
        await sickness.report_stall(*await sickness.start_replica(self.cluster), detail="mail.py:7", **work)
        await self.succeed()

    async def stuck_handler(self):
        await self.stuck_loop(job="mail")

    async def stuck_standby(self):
        await self.stuck_loop(lease="poller")

    async def lost_node(self):
        await self.cluster.follower.stop()

    async def switch(self, scope, mode, **where):
        await set_switch(self.cluster.stubs(), f"SWITCH_SCOPE_{scope}", f"SWITCH_MODE_{mode}", reason="a move", **where)

    async def pause(self):
        await self.switch("JOB", "PAUSE", tenant="default", job="mail")

    async def drain(self):
        await self.switch("TENANT", "DRAIN", tenant="other")

    async def kill(self):
        await self.switch("FLEET", "KILL")

    async def many_switches(self):
        for name in "abcd":
            await self.define(name, tenant="other")
            await self.switch("JOB", "PAUSE", tenant="other", job=name)


@pytest.fixture
async def scene(request, tmp_path, monkeypatch):
    monkeypatch.setattr(operations, "SCAN_INTERVAL_S", 0)
    monkeypatch.setattr(operations, "SCAN_PAUSE_FACTOR", 0)
    size = 3 if "lost_node" in request.node.name else 1
    async with running_cluster(tmp_path, size) as cluster, AsyncExitStack() as cleanup:
        await eventually(lambda: machine(cluster).level == LEVEL)
        monkeypatch.setenv("TENURE_ADDRESS", cluster.leader.address)
        stubs = cluster.stubs(cluster.leader, local=True)
        agent = Agent(stubs.job, await open_session(stubs, ttl_ms=600_000), "default", stubs.dedup)
        scene = Scene(cluster, agent, monkeypatch, cleanup)
        await scene.define()
        await scene.succeed()
        yield scene


async def list_commands(view):
    """Return every command of a view. tests/page checks that the dashboard prints those of the API."""
    if view != "dashboard":
        # Commands in backticks belong to warnings, which have their own tests.
        return re.findall(r"(?:^| )(tenure [a-z][^`\n]*)$", (await paste(f"tenure {view}")).text, re.MULTILINE)
    problems = (await paste("tenure status --all --json")).json()["problems"]
    actions = (action for each in problems for part in (*each["parts"], each) for action in part["actions"])
    return [action["command"] for action in actions if action["command"]]


async def paste_all(commands):
    for command in dict.fromkeys(commands):
        result = await paste(command)
        is_report = command.startswith("tenure status --all") and "attention" in result.text
        assert result.status == 0 or is_report, (command, result.text)
        assert not re.search(r"[1-9]\d* not retried", result.text), (command, result.text)
