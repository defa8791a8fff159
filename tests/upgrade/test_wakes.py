"""A cluster that is too old for wakes rejects one, and never takes it for a plain retry."""

import grpc
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from chaos.sim import releases
from scripts.relays import relay_environment
from sidecar.files.times import rfc3339
from tests.cli.shell import Shell
from tests.client.sidecar_helpers import MANUAL, working
from tests.support.sidecars import running_relay
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, cluster

pytestmark = pytest.mark.process


async def fail_once(address):
    """Return a failed occurrence, which a plain retry would revive."""
    async with tenure.connect(address, timeout=STOP_S) as client:

        @client.job("task")
        async def task(run):
            raise tenure.Permanent("bad input")

        await client.apply_job("task", **MANUAL)
        async with working(client):
            occurrence = await client.trigger_job("task")

            async def has_failed():
                return (await client.occurrences("task"))[0].state == "failed"

            await eventually(has_failed, STOP_S)
    return occurrence


async def try_wake(address, occurrence):
    """Return the reason of the rejection, or "". Check that the occurrence has not changed."""
    reason = ""
    async with tenure.connect(address, timeout=STOP_S) as client:
        try:
            await client.retry_job(occurrence, wake=True)
        except tenure.Definite as error:
            assert "release 0.9.0" in str(error)
            reason = error.reason
        (found,) = await client.occurrences("task")
    assert (found.state, found.retries) == ("failed", 0)
    return reason


@pytest.mark.parametrize("release", ["0.1.0", "0.3.0", "0.8.0"])
async def test_old_sidecar_rejects_a_wake(tmp_path, release):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await nodes.start_all(releases.get(release))
        failed = await fail_once(nodes.address("n1"))
        command = f"job retry task {rfc3339(failed.due_wall_ms)} --wake --reason done"
        assert (
            "a wake needs feature level 9" in Shell(nodes.address("n1"), "default").tenure(command, status=1).unwrapped
        )
        assert await try_wake(nodes.address("n1"), failed) == "NOT_ENABLED_YET"


async def test_wake_that_has_lost_its_flag_is_no_retry(tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await nodes.start_all(releases.get("0.8.0"))
        failed = await fail_once(nodes.address("n1"))
        which = {"job": "task", "due_wall_ms": failed.due_wall_ms, "sequence": failed.sequence}
        request = job_pb2.RetryOccurrenceRequest(**which, tenant="default", attempt=-1, actor="hook", reason="done")
        async with grpc.aio.insecure_channel(nodes.address("n1")) as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="attempt is -1"):
                await job_pb2_grpc.JobServiceStub(channel).RetryOccurrence(request, timeout=STOP_S)


async def test_new_voter_rejects_a_wake_below_level_9(tmp_path):
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(releases.get("0.8.0"))
        await nodes.stop("n1")
        await nodes.start("n1", NOW)
        assert await try_wake(nodes.address("n1"), await fail_once(nodes.address("n1"))) == "NOT_ENABLED_YET"
        await nodes.agree()


@pytest.mark.parametrize(("is_voter_old", "reason"), [(True, "NOT_ENABLED_YET"), (False, "")])
async def test_relay_of_the_other_release_forwards_the_flag(tmp_path, is_voter_old, reason):
    old = releases.get("0.8.0")
    of_voter, of_relay = (old, NOW) if is_voter_old else (NOW, old)
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        nodes.with_relays = True
        await nodes.start_all(of_voter)
        failed = await fail_once(nodes.address("n1"))
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values()) | of_relay.environment
        async with running_relay("r1", nodes.folder, environment) as relay:
            await relay.voter()
            assert of_relay.version in await relay.get("/metrics")
            assert await try_wake(relay.address, failed) == reason
