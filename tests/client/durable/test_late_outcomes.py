"""Agents that outlive their sessions, and even their clusters."""

import asyncio
import shutil

import pytest
import tenure
from tenure._api.run import state_of
from tenure._jobs import views
from tenure._session.connection.session import BEGIN, Session

from tests.client.durable.support import OPTIONS, triggered
from tests.client.sidecar_helpers import until_ended, working
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.process


def lose_session():
    state = state_of(views.current.get())
    state.connection.io_thread.post(state.session.end, "expired")
    wait_until(lambda: state.cancelled)


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_known_outcome_needs_no_person(start, style, mail, is_rejected):
    @style.effect
    def send(to):
        if views.current.get().attempt == 1:
            lose_session()
            if is_rejected:
                raise tenure.NotDone
        mail.received.append(to)
        return to

    async def handler(run):
        return await send("ann") + await send("bob")

    async with start(handler) as job:
        await until_ended(job.client, job.name, state="succeeded")
        assert (await job.occurrence()).result == b"annbob"
    assert mail.received == ["ann", "bob"]


async def test_unanswered_begin_needs_no_person(start, style, mail, monkeypatch):
    deliver = Session._on_result

    def lose_response(session, result):
        if not result.HasField(BEGIN.field):
            return deliver(session, result)
        monkeypatch.undo()
        return session.end("expired")

    monkeypatch.setattr(Session, "_on_result", lose_response)
    send = style.effect(mail.send, name="send")

    async def handler(run):
        await send("ann")

    async with start(handler) as job:
        await until_ended(job.client, job.name, state="succeeded")
    assert mail.received == ["ann"]


async def test_operator_comes_before_a_late_outcome(address):
    settled = asyncio.Event()

    @tenure.effect
    async def send():
        lose_session()
        await settled.wait()
        return "late"

    async with triggered(address, lambda run: send()) as job:
        await eventually(lambda: job.client.effects_in_doubt(job.name))
        (doubt,) = await job.client.effects_in_doubt(job.name)
        await job.client.settle_effect(doubt, happened=True, result="settled", reason="checked")
        settled.set()
        await until_ended(job.client, job.name, state="succeeded")
        assert (await job.occurrence()).result == b"settled"


@pytest.mark.parametrize("why", ["repeatable", "kill", "timeout"])
async def test_effect_of_a_lost_run_is_still_cancelled(address, why):
    seen = []

    @tenure.effect(in_doubt="repeat" if why == "repeatable" else "raise")
    async def send():
        if not seen:
            lose_session()
            seen.append("lost")
            try:
                await asyncio.Event().wait()
            finally:
                seen.append("cancelled")

    async with triggered(address, lambda run: send(), run_timeout=3 if why == "timeout" else 60) as job:
        await eventually(lambda: seen)
        if why == "kill":
            await job.client.set_switch("kill", "enough", job=job.name)
        await eventually(lambda: "cancelled" in seen)


async def test_outage_cancels_no_effect_of_a_task_group(sidecar):
    answers = {to: asyncio.Event() for to in ("ann", "bob")}
    sent = []

    @tenure.effect
    async def send(to, what):
        sent.append((to, what))
        await answers[to].wait()

    async def serve(to):
        await send(to, "invoice")
        await send(to, "thanks")

    async with tenure.connect(sidecar.address, ttl_ms=3_000) as client:

        @client.job("mail", **OPTIONS)
        async def handler(run):
            async with asyncio.TaskGroup() as group:
                for to in answers:
                    group.create_task(serve(to))

        await client.apply_job("mail", **OPTIONS)
        await client.trigger_job("mail")
        async with working(client):
            await eventually(lambda: len(sent) == 2)
            sidecar.kill()
            await eventually(lambda: not client.session_id)
            answers["ann"].set()
            sidecar.start()
            await sidecar.ready()
            answers["bob"].set()
            await until_ended(client, "mail", state="succeeded")
    assert sorted(sent) == [(to, what) for to in answers for what in ("invoice", "thanks")]


async def test_agent_serves_a_recreated_cluster(sidecar):
    ids = []

    @tenure.effect
    async def outlast_the_cluster():
        ids.append(views.current.get().run_id)
        await eventually(lambda: len(ids) == 2, 60)

    async def trigger():
        async with tenure.connect(sidecar.address) as operator:
            await operator.apply_job("mail", **OPTIONS)
            await operator.trigger_job("mail")

    async with tenure.connect(sidecar.address) as client:
        client.job("mail")(lambda run: outlast_the_cluster())
        async with working(client, slots=2):
            await trigger()
            await eventually(lambda: ids)
            sidecar.kill()
            shutil.rmtree(sidecar.settings["data_dir"])
            sidecar.start()
            await sidecar.ready()
            await trigger()
            await until_ended(client, "mail", state="succeeded")
    assert ids[0] == ids[1]
