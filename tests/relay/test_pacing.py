"""The calls that a relay holds back while its voter has not answered the earlier ones."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path

import grpc
import pytest
import tenure
from tenure.v1 import lease_pb2, lease_pb2_grpc

from sidecar.dev.ports import free_ports
from sidecar.relay.pacing import FORWARDED_MAX, PACED, Pacing
from sidecar.services.calls.rejection import ApiError
from tests.services.asked import Noting, api_with
from tests.support.sidecars import Process, one

TRIGGER = "/tenure.v1.JobService/TriggerJobOnce"


async def test_flood_of_one_method_waits_and_is_rejected_definitely():
    pacing = Pacing(rpcs_max=1_000)
    async with contextlib.AsyncExitStack() as forwarded:
        for method in [TRIGGER] * FORWARDED_MAX + ["/tenure.v1.JobService/ListJobs"]:
            await forwarded.enter_async_context(pacing.take_turn(method, 0.002))
        for _ in range(2 * FORWARDED_MAX):
            await forwarded.enter_async_context(pacing.take_turn("/tenure.v1.SwitchService/SetSwitch", 0.002))
        with pytest.raises(ApiError) as caught:
            await forwarded.enter_async_context(pacing.take_turn(TRIGGER, 0.002))
        assert (caught.value.reason, caught.value.row.definite, caught.value.retry_delay_ms) == (
            "OVERLOADED",
            True,
            100,
        )
    async with pacing.take_turn(TRIGGER, 0.002):
        pass


def test_paced_calls_exist_and_neither_wait_nor_end_work():
    operations = api_with(Noting()).operations
    for name in PACED:
        assert not operations[name].ends_work and "wait_ms" not in operations[name].method.input_type.fields_by_name


@pytest.mark.process
async def test_waits_leave_room_for_streams_and_releases():
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tn-")))
        voter_address = f"127.0.0.1:{free_ports(1)[0]}"
        voter = one(folder, grpc_listen=voter_address, grpc_default_role="agent")
        unset = dict.fromkeys(("node_id", "data_dir", "socket", "bootstrap"))
        relay = Process(folder, "relay", {}, join=voter_address, agent_socket=folder / "relay.sock", **unset)
        relay.settings |= {"peers": None, "rpcs_max": 30}
        for each in (voter, relay):
            each.start()
            stack.callback(each.kill)
            await each.ready()
        leases = lease_pb2_grpc.LeaseServiceStub(await stack.enter_async_context(relay.channel()))
        observers = []
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            for _ in range(31):
                observers.append(leases.ObserveLease(lease_pb2.ObserveLeaseRequest(tenant="default", name="a")))
                await observers[-1].read()

        async with tenure.connect(relay.address) as client, client.lease("a"):
            assert (await observers[0].read()).lease.holders
        assert "too many waiting calls" in caught.value.details()
