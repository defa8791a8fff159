"""Under ``strict``, only those handlers of shop.py are held whose replay lacks a change."""

import grpc
import pytest
import tenure
from tenure.v1 import job_pb2

from tests.applications.test_state import MAILS, OPTIONS, Job, shop  # noqa: F401
from tests.support.waiting import eventually

FIELDS = {
    "edited_frame": "deps.frame",
    "cached_frame": "deps._frames",
    "private_connection": "deps._ready",
    "lazy_token": "deps.access_token",
}
# The effects of the other handlers meet an open transaction, which has its own rule.
HEALTHY = {
    name: MAILS[name] for name in MAILS.keys() - FIELDS.keys() - {"uncommitted", "assigned_while_expired", "tasks"}
}
HEALTHY["django_saved"] = ["shipped for ann"]


@pytest.mark.parametrize("event", ["deploy", "kill"])
async def test_kill_holds_for_omitted_changes_and_a_deploy_does_not(event, shop, receiver, address):  # noqa: F811
    prefix = f"strict-{event}"
    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        jobs = {name: Job(channel, f"{prefix}-{name}") for name in HEALTHY | FIELDS}
        for job in jobs.values():
            await client.apply_job(job.name, **OPTIONS)
            await client.trigger_job(job.name)
        receiver.block("/pause")
        first = shop(prefix, STRICT="1")
        receiver.wait_for("/pause", len(jobs))
        if event == "deploy":
            first.terminate()
            first.wait_for("handing over")
        else:
            first.kill()
        receiver.release("/pause")
        first.wait()
        shop(prefix, STRICT="1")

        for name, job in jobs.items():

            async def has_ended(job=job):
                return (await job.occurrence()).state >= job_pb2.OCCURRENCE_STATE_SUCCEEDED

            await eventually(has_ended, 60, poll_s=0.1)
            ended = await job.occurrence()
            if event == "kill" and name in FIELDS:
                assert (ended.held, receiver.bodies(f"/{name}")) == (True, []), name
                assert FIELDS[name] in ended.error
            else:
                assert ended.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED, (name, ended.error)
                assert receiver.bodies(f"/{name}") == (MAILS | HEALTHY)[name]
