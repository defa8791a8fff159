"""A call's key can contain a digest of a password. Nothing that a viewer receives confirms a guess of it."""

import asyncio
import hashlib
import logging

import pytest
from tenure.v1 import audit_pb2, audit_pb2_grpc, dedup_pb2, story_pb2, story_pb2_grpc, watch_pb2

from sidecar.cli.app import run as tenure
from sidecar.core.kernel.levels import LEVEL
from sidecar.text.short_keys import hide_key
from tests.services.api import DEADLINE_S, Code, open_session, refused
from tests.services.cluster import running_cluster
from tests.services.test_actions import start
from tests.services.test_approvals import Fleet, running_fleet
from tests.services.work import fail, worker
from tests.support.waiting import eventually

pytestmark = pytest.mark.gate

DIGEST = hashlib.sha256(b"hunter2").hexdigest()[:16]
KEY = f"j-1700000000000-{'0' * 24}-login-{DIGEST}"


async def put_in_doubt(stubs, key, session, tenant="default"):
    about = {"tenant": tenant, "key": key, "session_id": session}
    begin = dedup_pb2.BeginRecordRequest(**about, fingerprint=DIGEST.encode(), placement={"inputs": DIGEST})
    await stubs.dedup.BeginRecord(begin, timeout=DEADLINE_S)
    await stubs.dedup.FailRecord(dedup_pb2.FailRecordRequest(**about, attempt=1, in_doubt=True), timeout=DEADLINE_S)


async def list_records(stubs, metadata, **fields):
    return await stubs.dedup.ListRecords(dedup_pb2.ListRecordsRequest(**fields), timeout=DEADLINE_S, metadata=metadata)


async def test_viewers_logs_and_webhooks_cannot_confirm_a_guess(caplog):
    caplog.set_level(logging.INFO, "tenure.audit")
    async with running_fleet() as fleet, worker(fleet.stubs, ["j"]) as agent:
        stubs, as_viewer = fleet.stubs, {"timeout": DEADLINE_S, "metadata": fleet.as_viewer}
        await fleet.operator_applies(on_failure=fleet.ours, retry={"attempts_max": 1})
        run = await start(fleet, agent)
        key, unrecorded = (f"{run.idempotency_key}-{name}-{DIGEST}" for name in ("login", "other"))
        await put_in_doubt(stubs, key, run.session_id)
        await agent.do(3, **fail(run, error=f"{key} is in doubt, and {unrecorded} was rejected"))
        await eventually(lambda: "tenure explain" in str(fleet.server.requests))
        listed = await list_records(stubs, fleet.as_viewer, tenant="default")
        where = {"tenant": "default", "job": "j", "due_wall_ms": run.due_wall_ms, "sequence": run.sequence}
        stories = story_pb2_grpc.StoryServiceStub(stubs.channel)
        story = await stories.GetStory(story_pb2.GetStoryRequest(**where), **as_viewer)
        resolve = {"tenant": "default", "key": key, "attempt": 1, "resolution": "RESOLUTION_COMPLETED"}
        request = dedup_pb2.ResolveRecordRequest(**resolve, actor="ann", reason="checked")
        resolved = await stubs.dedup.ResolveRecord(request, timeout=DEADLINE_S)
        audit = audit_pb2_grpc.AuditServiceStub(stubs.channel)
        changes = await audit.ListChanges(audit_pb2.ListChangesRequest(), **as_viewer)
        events = []
        watch = stubs.watch.Watch(watch_pb2.WatchRequest(from_revision=1), **as_viewer)
        async for response in watch:
            events += response.events
            if response.revision >= resolved.revision:
                break
        watch.cancel()

        logged = [getattr(each, "facts", None) for each in caplog.records]
        assert "-login-" not in str(fleet.server.requests)
        for each in (listed, story, changes, events, logged, fleet.server.requests):
            text = str(each)
            assert listed.records[0].key in text or each is fleet.server.requests
            assert DIGEST not in text and hide_key(key, salt="") not in text

        for guess in (key, unrecorded):
            for lookup in (
                stubs.dedup.GetRecord(dedup_pb2.GetRecordRequest(tenant="default", key=guess), **as_viewer),
                stubs.dedup.GetRecord(
                    dedup_pb2.GetRecordRequest(tenant="default", key="k", page_keys=[guess]), **as_viewer
                ),
                audit.ListChanges(audit_pb2.ListChangesRequest(object=guess), **as_viewer),
            ):
                assert (await refused(lookup)).code == Code.PERMISSION_DENIED


async def test_each_cluster_and_tenant_hides_a_key_differently(tmp_path):
    hidden = set()
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        async with running_cluster(tmp_path / name, tenants=("default", "other")) as cluster:
            machine = cluster[0].runtime.proposer.machine
            await eventually(lambda machine=machine: machine.level == LEVEL and machine.is_named)
            hidden |= {hide_key(KEY, machine.key_salt(tenant)) for tenant in ("default", "other")}
    assert len(hidden) == 4


@pytest.mark.parametrize(("level", "is_salted"), [(10, False), (LEVEL, True)])
async def test_hidden_key_is_resolved_on_every_node(tmp_path, level, is_salted):
    async with running_cluster(tmp_path, 3, feature_level_max=level) as cluster:
        machines = [cluster[at].runtime.proposer.machine for at in range(3)]
        await eventually(lambda: all(each.level == level and each.is_named for each in machines))
        stubs = cluster.stubs(local=True)
        as_viewer = await Fleet(stubs, None, "").token("eye", "ROLE_VIEWER")
        session = await open_session(stubs)
        for at in range(4):
            await put_in_doubt(stubs, f"{KEY}{at}", session)
        hidden = [each.key for each in (await list_records(stubs, as_viewer)).records]
        from_old_log = hide_key(f"{KEY}3", salt="")
        assert (hidden[3] != from_old_log) == is_salted

        for at, key in enumerate([*hidden[:3], from_old_log]):
            command = ["dedup", "resolve", key, "--as", "completed", "--attempt", "1", "--reason", "checked"]
            assert await asyncio.to_thread(tenure, [*command, "--address", cluster[at % 3].socket]) == 0
            in_doubt = await list_records(stubs, (), state=dedup_pb2.RECORD_STATE_UNKNOWN)
            assert [each.key for each in in_doubt.records] == [f"{KEY}{each}" for each in range(at + 1, 4)]
