"""The handlers of shop.py do the same with and without Tenure, and come through an approval, a deploy and a kill."""

import asyncio
import json
import re
import subprocess
from pathlib import Path

import grpc
import psycopg
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc, story_pb2, story_pb2_grpc

from tests.support.waiting import eventually

MAILS = {
    "commit": ["ann"],
    "lazy_read": ["open"],
    "keyed_dataclass": ["refunded"],
    "uncommitted": ["refunded"],
    "assigned_while_expired": ["refunded"],
    "awaited_commit": ["refunded"],
    "tasks": ["booked"],
    "threads": ["booked"],
    "expired_arguments": ["ann 0", "ann 0", "ann 0", "reminded"],
    "django_row": ["refunded"],
    "django_arguments": ["used"],
    "django_saved": ["shipped for ann"],
    "read_frame": ["a0"],
    "edited_frame": ["edited"],
    "cached_frame": ["2"],
    "private_connection": ["1"],
    "lazy_token": ["15"],
    "cart": ["tea"],
}
# These are held at their first tool, which leaves a transaction open.
UNCOMMITTED = {"uncommitted", "assigned_while_expired"}
LEFT_OPEN = "prepare has left a database transaction (sqlalchemy) open"
# These are held by a replay, which lacks a tool's change to this field.
OMITTED = {
    "edited_frame": "deps.frame",
    "cached_frame": "deps._frames",
    "private_connection": "deps._ready",
    "lazy_token": "deps.access_token",
}
# These pass a lazy object that they never use. Comparing it loads it, once, which is the only further query.
LAZY = {"django_row", "django_arguments"}
NOT_RESTORED = "1 call changed data that a replay does not restore"
# The effects of django_saved change their argument, and a replay finds that change in the database.
SAVED = ("2 calls changed data that a replay does not restore", "paid", "shipped")
OPTIONS = {"owner": "a", "runbook_url": "https://wiki.example/a", "retry_initial": 0.01}
TABLES = """
    create table orders (id int primary key, email text, status text);
    create table line (id int primary key, order_id int references orders);
    insert into orders select id, 'ann', 'open' from generate_series(0, 99) id
"""


@pytest.fixture
def shop(replicas, database):
    with psycopg.connect(database) as connection:
        connection.execute(TABLES)
    replicas.write("shop.py", Path(__file__).with_name("shop.py").read_text())
    return lambda argument, **more: replicas.python("shop.py", argument, DATABASE_URL=database, **more)


def test_undisturbed_run_has_the_same_queries_requests_and_results(shop, receiver):
    process = shop("compare")
    assert process.wait() == 0
    seen = json.loads(re.search("SEEN (.*)", process.output)[1])
    for name, mails in MAILS.items():
        plain, durable = seen[name]
        if name in LAZY:
            columns = '"orders"."id", "orders"."email", "orders"."status"'
            order = 3 * list(MAILS).index(name)
            assert durable.pop(1) == f'SELECT {columns} FROM "orders" WHERE "orders"."id" = %s LIMIT 21 ({order},)'
        if name in UNCOMMITTED:
            assert LEFT_OPEN in durable[-1]
            assert receiver.bodies(f"/{name}") == mails
        else:
            assert (durable, receiver.bodies(f"/{name}")) == (plain, 2 * mails), name
    assert seen.keys() == MAILS.keys()
    assert all("SELECT" in seen[name][0][0] for name in ("commit", "tasks", "django_row"))
    assert process.output.count("a replay does not restore") == len(OMITTED) + len(SAVED[1:])


class Job:
    def __init__(self, channel, name):
        self.channel = channel
        self.name = name

    async def occurrence(self):
        request = job_pb2.ExplainOccurrenceRequest(tenant="default", job=self.name)
        return (await job_pb2_grpc.JobServiceStub(self.channel).ExplainOccurrence(request, timeout=10)).occurrences[0]

    async def has_ended(self):
        return (await self.occurrence()).state >= job_pb2.OCCURRENCE_STATE_SUCCEEDED


async def read_notices(job):
    """Return the notices on the occurrence's page, each with its calls."""
    found = await job.occurrence()
    which = {"job": job.name, "due_wall_ms": found.due_wall_ms, "sequence": found.sequence}
    request = story_pb2.GetStoryRequest(tenant="default", **which)
    story = (await story_pb2_grpc.StoryServiceStub(job.channel).GetStory(request, timeout=10)).story
    return [(each.text, *(call.name for call in each.effects)) for each in story.notices]


@pytest.mark.parametrize("event", ["approval", "deploy", "kill"])
async def test_disturbed_run_is_right_or_held(event, shop, receiver, address):
    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        jobs = {name: Job(channel, f"{event}-{name}") for name in MAILS}
        for job in jobs.values():
            await client.apply_job(job.name, **OPTIONS)
            await client.trigger_job(job.name)
        if event == "approval":
            shop(event, APPROVAL="1")
        else:
            receiver.block("/pause")
            first = shop(event)
            receiver.wait_for("/pause", len(jobs) - len(UNCOMMITTED))
            for name in UNCOMMITTED:
                await eventually(jobs[name].has_ended, 60, poll_s=0.1)
            if event == "deploy":
                first.terminate()
                first.wait_for("handing over")
            else:
                first.kill()
            receiver.release("/pause")
            first.wait()
            sent = {name for name in jobs if receiver.bodies(f"/{name}") == MAILS[name]}
            # Only a run with a change that a replay lacks is not handed over.
            assert sent == ({*OMITTED, "django_saved"} if event == "deploy" else set())
            shop(event)

        for name, job in jobs.items():

            async def approve_until_ended(job=job):
                for request in await client.list_approvals(job.name):
                    await client.decide_approval(request, approve=True)
                return await job.has_ended()

            await eventually(approve_until_ended, 60, poll_s=0.1)
            ended = await job.occurrence()
            is_held = name in UNCOMMITTED or (name in OMITTED and event != "deploy")
            outcome = (ended.held, ended.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED, receiver.bodies(f"/{name}"))
            assert outcome == (is_held, not is_held, [] if is_held else MAILS[name]), (name, ended.error)
            if is_held:
                assert OMITTED.get(name, LEFT_OPEN) in ended.error
            if name == "django_saved":
                assert await read_notices(job) == [SAVED]
            else:
                assert await read_notices(job) == [(NOT_RESTORED, "prepare")] * (name in OMITTED), name

    if event == "approval":
        command = ["tenure", "explain", "approval-lazy_token", "--address", address]
        assert NOT_RESTORED in await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=60)
