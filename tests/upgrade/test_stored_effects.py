"""A release's own client starts occurrences, everything crashes, and today's client repeats none of their effects."""

import asyncio
import sys
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tenure.v1 import job_pb2

from scripts import releases
from sidecar.core.kernel.levels import Feature
from sidecar.dev.processes import Process
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, cluster, program_environment
from tests.upgrade.stored_api import BY, TENANT
from tests.upgrade.stored_cluster import Stored, start
from tests.upgrade.stored_content import ABOUT

pytestmark = pytest.mark.process

MAILER = str(Path(__file__).with_name("stored_mailer.py"))
# The crash comes after the effect of one job, and during the effect of the other.
DONE, CUT = "mail-done", "mail-cut"
UNANSWERED = (f"{DONE} end 1 with receipt 1", f"{CUT} mail")
SPEC = ABOUT | {"schedule": {"manual": {}}, "delivery": "DELIVERY_AT_LEAST_ONCE", "retry": {"initial_ms": 100}}


@asynccontextmanager
async def counting_server():
    """Yield a port, and the count of each request. The first of each UNANSWERED request gets no reply."""
    counts = Counter()

    async def serve(reader, writer):
        line = (await reader.readline()).decode().strip()
        counts[line] += 1
        if line in UNANSWERED and counts[line] == 1:
            await reader.read()
        else:
            writer.write(f"receipt {counts[line]}\n".encode())
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1], counts


@asynccontextmanager
async def mailer(nodes, client, port, level):
    command = [sys.executable, MAILER, nodes.address("n1"), str(port), str(level)]
    process = Process("mailer", command, program_environment(client), nodes.folder.log("mailer"))
    await process.start()
    try:
        yield
    finally:
        await process.kill()
        print(process.log_tail(50, since_start=True))  # pytest shows this if the test fails.


async def until_ended(api):
    async def list_ended():
        rows = (await api.call("ListOccurrences")).occurrences
        ended = {row.job: row for row in rows if row.state >= job_pb2.OCCURRENCE_STATE_SUCCEEDED}
        return ended if len(ended) == len(rows) else {}

    await eventually(list_ended, 2 * STOP_S, "the occurrences end", poll_s=0.1)
    return await list_ended()


@pytest.mark.parametrize("release", releases.RELEASES)
async def test_no_effect_repeats_after_crash_and_upgrade(release, tmp_path):
    stored = Stored(release)
    async with cluster(tmp_path / "c", ["n1"]) as nodes, counting_server() as (port, counts):
        await stored.start(nodes)
        async with stored.connect(nodes, "n1") as api, mailer(nodes, stored.release, port, stored.level):
            for job in (DONE, CUT):
                await api.call("ApplyJobs", jobs=[{"tenant": TENANT, "name": job, "spec": SPEC}], **BY)
                await api.call("TriggerJob", name=job, **BY)
            await eventually(lambda: all(counts[each] for each in UNANSWERED), STOP_S, "both handlers wait")
            await nodes.sidecars["n1"].kill()

        await start(nodes, NOW, "n1")
        async with stored.connect_today(nodes, "n1") as api:
            [session] = (await api.call("ListSessions")).sessions
            await api.call("CloseSession", session_id=session.session_id)  # This saves the wait for its expiry.
            async with mailer(nodes, NOW, port, stored.level):
                ended = await until_ended(api)

    assert ended[DONE].state == job_pb2.OCCURRENCE_STATE_SUCCEEDED, ended
    assert ended[CUT].held and ended[CUT].progress.effects_in_doubt == 1, ended
    expected = [f"{DONE} mail", f"{DONE} end 2 with receipt 1", *UNANSWERED]
    if stored.level >= Feature.EFFECTS:
        expected += [f"{DONE} draft", f"{CUT} draft"]
    assert counts == dict.fromkeys(expected, 1)
