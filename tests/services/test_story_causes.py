"""A story states only the causes that are known, and promises only what the cluster will do."""

import pytest
from tenure.v1 import job_pb2, story_pb2, switch_pb2

from sidecar.core.kernel.levels import LEVEL
from sidecar.story.advice import advise
from sidecar.text import display
from tests.cli.agent import agent
from tests.services.test_budgets import set_budget
from tests.services.test_stories import Scene, attempts
from tests.services.work import machine, set_switch, worker
from tests.support.waiting import eventually

UNANSWERED = "Indefinite: no answer"
HOUR_MS = 3_600_000


@pytest.fixture
async def scene(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    return Scene(cluster.stubs())


async def stop(scene, mode):
    scope = switch_pb2.SWITCH_SCOPE_JOB
    return await set_switch(scene.stubs, scope, f"SWITCH_MODE_{mode}", tenant="default", job="mail")


async def test_hand_back_names_no_shutdown(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one, agent(scene.stubs.address, "other") as other:
        for each in (one, one):
            await each.fail(await each.claim("mail"), UNANSWERED, retryable=True, worker_stopped=True)
        await other.claim("mail")
        first, second, _ = attempts(await scene.story())
    assert (first.text, first.detail, first.failed) == ("Handed back (not counted)", UNANSWERED, False)
    assert (first.replica_left, second.replica_left) == (False, True)


async def test_held_hand_back_names_no_shutdown(scene):
    await scene.start(delivery=job_pb2.DELIVERY_AT_MOST_ONCE, retry={})
    async with agent(scene.stubs.address) as one:
        await one.fail(await one.claim("mail"), UNANSWERED, retryable=True, worker_stopped=True)
    story = await scene.story()
    assert "its run was handed back" in story.explanation and UNANSWERED in story.explanation
    assert story.advice.startswith("Its run was handed back")


async def test_doubt_without_an_error_blames_no_lost_agent(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        await one.doubt(run, "charge", "ann", "")
        await one.complete(run)
        (question,) = (await scene.story()).questions
    assert question.notes[0] == "It ended without a definite outcome."


async def test_missing_budget_is_the_obstacle(scene):
    await scene.start(budget="typo")
    async with worker(scene.stubs, ["mail"]):
        story = await scene.story()
        assert (story.status, display.enum(story, "cause")) == ("Waiting for its budget", "awaits budget")
        assert story.advice.startswith("The budget typo does not exist") and not story.actions
        await set_budget(scene.stubs, name="typo")
        assert (await scene.story()).status == "Running"


async def test_run_that_exceeds_the_whole_cap_is_not_told_to_wait(scene):
    await set_budget(scene.stubs, amount=1_000)
    await scene.start(budget="b", estimated_cost_micros=2_000)
    async with worker(scene.stubs, ["mail"]):
        assert "waiting does not help" in (await scene.story()).advice


@pytest.mark.parametrize(("mode", "cause"), [("DRAIN", "queued"), ("PAUSE", "awaits switch")])
async def test_only_a_blocking_switch_delays_a_retry(scene, mode, cause):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        await one.fail(await one.claim("mail"), "busy", retryable=True, not_now=True, retry_after_ms=HOUR_MS)
    await stop(scene, mode)
    async with worker(scene.stubs, ["mail"]):
        story = await scene.story()
    assert display.enum(story, "cause") == cause
    assert ("it starts again at" in story.explanation) == (mode == "DRAIN")


@pytest.mark.parametrize("mode", ["DRAIN", "PAUSE"])
async def test_settlement_promises_what_follows(scene, mode):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        await one.doubt(run, "charge", "ann", "TimeoutError")
        await one.complete(run)
    assert (await scene.story()).afterwards.endswith("continues once an agent serves the job.")
    switch = await stop(scene, mode)
    async with worker(scene.stubs, ["mail"]):
        promise = "by itself" if mode == "DRAIN" else f"once switch {switch.switch_id} has ended"
        assert (await scene.story()).afterwards.endswith(f"continues {promise}.")


def test_retry_does_not_promise_to_skip_evicted_steps():
    failed = job_pb2.Occurrence(state="OCCURRENCE_STATE_FAILED", can_retry=True, progress={}, lost_steps="2 results")
    advice = advise(story_pb2.Story(), failed, job_pb2.Job(name="mail")).advice
    assert advice.endswith("steps whose results are not stored run again.")
