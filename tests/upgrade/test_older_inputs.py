"""The calls of input_cases.py are begun by one client and replayed by another. Release 0.10.0 alone is the standard."""

import asyncio
import itertools
import os
import sys
from collections import Counter

import grpc.aio
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from scripts import releases
from sidecar.dev.processes import tie_to_parent
from tests.services.work import BY, definition
from tests.support import sidecars
from tests.support.waiting import eventually
from tests.upgrade import input_cases
from tests.upgrade.cluster import NOW, STOP_S, program_environment

pytestmark = pytest.mark.process

CLIENTS = {"released": ("old", "old"), "upgraded": ("old", "new"), "downgraded": ("new", "old")}
CALLS = [
    (case, form, variant)
    for case, (_, forms) in input_cases.CASES.items()
    for form, variant in itertools.product(forms, ("same", "other"))
]
BATCH = 50
CONTINUED = dict.fromkeys(input_cases.FORMS, "replayed") | {"approval": "ran", "rejection": "APPROVAL_REJECTED"}
# The release has stopped these although the work is the same.
STOPPED = {("argument_clock", "approval"), ("argument_clock", "idempotent"), ("field_clock", "approval")}
# The release has stored no digest of what differs here.
UNNOTICED = {
    (case, form)
    for form, cases in {
        "step": "argument_private_field field_private_field field_long_list",
        "effect": "argument_private_field field_private_field field_long_list",
        "approval": "field_private_field field_objects field_callback field_library_values",
        "idempotent": "argument_extra_field closure one_of_several method_with_private_field method_with_list",
    }.items()
    for case in cases.split()
}
# Their ``varies=`` or mark removes a field from the identity, so an old replica does not find their records.
RENAMED = ("keyless_with_varies", "keyless_resource", "loop_with_varies")


def name_job(call, clients):
    return "-".join([call[0], clients, *call[1:]])


async def list_occurrences(stub):
    request = job_pb2.ListOccurrencesRequest(tenant="default", page_size=1_000)
    rows = {}
    while True:
        page = await stub.ListOccurrences(request, timeout=STOP_S)
        rows |= {row.job: row for row in page.occurrences}
        if not page.next_page_token:
            return rows
        request.page_token = page.next_page_token


async def work(stub, address, attempt):
    """Let both clients make their attempts. Return how often each job's function has run."""

    async def is_idle():
        request = job_pb2.ListOccurrencesRequest(tenant="default", state=job_pb2.OCCURRENCE_STATE_RUNNING, page_size=1)
        if (await stub.ListOccurrences(request, timeout=STOP_S)).occurrences:  # Listing all is slow.
            return False
        rows = (await list_occurrences(stub)).values()
        return all(row.state >= job_pb2.OCCURRENCE_STATE_SUCCEEDED or row.approval_id for row in rows)

    workers = []
    try:
        for client, release in (("old", releases.get("0.10.0")), ("new", NOW)):
            own = [name for name, each in CLIENTS.items() if each[attempt == "second"] == client]
            command = tie_to_parent([sys.executable, input_cases.__file__, address, attempt, *own])
            environment = os.environ | program_environment(release)
            workers.append(
                await asyncio.create_subprocess_exec(*command, env=environment, stdout=asyncio.subprocess.PIPE)
            )
        await eventually(is_idle, 600, poll_s=1)
    finally:
        for each in workers:
            each.terminate()
        outputs = [(await each.communicate())[0].decode() for each in workers]
    return Counter("".join(outputs).split())


def describe(row, runs):
    if row.approval_id or row.held:
        return "asked" if row.approval_id else "held"
    if row.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED:
        return "ran" if runs else "replayed"
    known = (each for each in ("RecordMismatch", "APPROVAL_REJECTED", "UnsupportedType") if each in row.error)
    return next(known, row.error)


async def in_batches(function, items):
    for at in range(0, len(items), BATCH):
        await asyncio.gather(*map(function, items[at : at + BATCH]))


async def run_all(address):
    """Return the outcome of each job's second attempt, unless the first client has rejected the call."""
    async with tenure.connect(address) as client, grpc.aio.insecure_channel(address) as channel:
        stub = job_pb2_grpc.JobServiceStub(channel)

        async def trigger(job):
            jobs = [definition(job, retry={"attempts_max": 1})]
            await stub.ApplyJobs(job_pb2.ApplyJobsRequest(jobs=jobs), timeout=STOP_S)
            await stub.TriggerJob(job_pb2.TriggerJobRequest(tenant="default", name=job, **BY), timeout=STOP_S)

        async def resume(row):
            if row.approval_id:
                await client.decide_approval(row.approval_id, approve="-approval-" in row.job, reason="test")
            else:
                await client.retry_job((await client.occurrences(row.job))[0])

        await in_batches(trigger, [name_job(*each) for each in itertools.product(CALLS, CLIENTS)])
        first_runs = await work(stub, address, "first")
        assert set(first_runs.values()) == {1}
        rows = await list_occurrences(stub)
        begun = [row for row in rows.values() if row.approval_id or first_runs[row.job]]
        await in_batches(resume, begun)
        runs = await work(stub, address, "second")
        rows = await list_occurrences(stub)
        return {row.job: describe(rows[row.job], runs[row.job]) for row in begun}


@pytest.fixture(scope="module")
def outcomes():
    with sidecars.running_sync() as sidecar:
        found = asyncio.run(run_all(sidecar.address))
    return {clients: {call: found.get(name_job(call, clients)) for call in CALLS} for clients in CLIENTS}


def test_each_client_replays_as_the_release_does(outcomes):
    """One test makes all checks, because several processes would each run the fixture."""
    released, upgraded, downgraded = (outcomes[each] for each in CLIENTS)
    assert upgraded == released

    # The cases are valid: the release continues the same work, and mostly notices other work.
    begun = {call: outcome for call, outcome in released.items() if outcome}
    assert len(begun) > 0.8 * len(CALLS)
    continued = {call for call, outcome in begun.items() if outcome == CONTINUED[call[1]]}
    assert {call[:2] for call in begun.keys() - continued if call[2] == "same"} == STOPPED
    assert {call[:2] for call in continued if call[2] == "other"} == UNNOTICED

    # An old replica repeats only a step with another identity or other inputs, and misses no more than it did.
    repeated = {call for call, outcome in downgraded.items() if outcome == "ran" and call[1] != "approval"}
    assert {call for call in repeated if call[1:] != ("step", "other")} == {(each, "step", "same") for each in RENAMED}
    assert {call[:2] for call in CALLS if call[2] == "other" and downgraded[call] == CONTINUED[call[1]]} <= UNNOTICED
