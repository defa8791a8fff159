"""Elect a leader with only generated stubs. The numbered rules are those of docs/guide/leader-election.md."""

import asyncio
import contextlib
import os
import signal
import socket
from typing import Any
from uuid import uuid4

import grpc
from tenure.v1.election_pb2 import ElectionSpec
from tenure.v1.lease_pb2 import AcquireLeaseRequest
from tenure.v1.lease_pb2_grpc import LeaseServiceStub
from tenure.v1.session_pb2 import AgentInfo, CloseSessionRequest, OpenSessionRequest, RenewSessionRequest
from tenure.v1.session_pb2_grpc import SessionServiceStub

NAME = "poller"
INFO = AgentInfo(agent="shop", host=socket.gethostname(), labels={"pid": str(os.getpid())})
TTL_S = 10
VALID_S = TTL_S - 2  # leaves time to stop


async def lead(token: int) -> None:  # must not block the event loop
    while True:
        print("leading with fencing token", token)
        await asyncio.sleep(1)


async def renew(sessions: Any, session: dict[str, Any], deadline: asyncio.Timeout) -> None:
    while True:
        await asyncio.sleep(1)
        sent = asyncio.get_running_loop().time()
        try:
            news = await sessions.RenewSession(RenewSessionRequest(**session), timeout=2)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.NOT_FOUND:  # rule 3
                raise
            continue
        unwanted = any(lease.name != NAME for lease in news.granted_leases)
        if news.lost_leases or unwanted or not news.told_all:  # rule 3
            raise RuntimeError("leases may have changed")
        deadline.reschedule(sent + VALID_S)  # rule 2


async def campaign(channel: grpc.aio.Channel) -> None:
    sessions = SessionServiceStub(channel)
    sent = asyncio.get_running_loop().time()
    request = OpenSessionRequest(tenant="default", request_id=uuid4().hex, ttl_ms=TTL_S * 1000, info=INFO)
    opened = await sessions.OpenSession(request, timeout=2)
    session: dict[str, Any] = {"tenant": "default", "session_id": opened.session.session_id}
    try:
        async with asyncio.timeout_at(sent + VALID_S) as deadline, asyncio.TaskGroup() as tasks:
            renewing = tasks.create_task(renew(sessions, session, deadline))
            # With `election`, the cluster reports problems and honours a pause.
            wanted = AcquireLeaseRequest(
                **session, request_id=uuid4().hex, name=NAME, wait_ms=3_600_000, election=ElectionSpec()
            )
            grant = await LeaseServiceStub(channel).AcquireLease(wanted, timeout=3_610)
            await lead(grant.token)
            renewing.cancel()
    finally:  # rule 4
        with contextlib.suppress(grpc.RpcError):
            await sessions.CloseSession(CloseSessionRequest(**session, request_id=uuid4().hex), timeout=2)


async def main() -> None:
    task = asyncio.current_task()
    assert task
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    address = os.environ.get("TENURE_ADDRESS", "").split(",")[0] or "unix:/run/tenure/tenure.sock"
    options = [("grpc.max_reconnect_backoff_ms", 1000)]  # the default is two minutes
    reported = None
    while not task.cancelling():
        try:
            async with grpc.aio.insecure_channel(address, options) as channel:
                await asyncio.create_task(campaign(channel))
        except* Exception as group:  # noqa: BLE001 - any failure starts a new campaign
            error = group.exceptions[0]
            why = error.details() if isinstance(error, grpc.RpcError) else repr(error)
            if why != reported or not isinstance(error, grpc.RpcError):  # a rejection repeats every second
                print("not leading:", why)
            reported = why
        await asyncio.sleep(1)


if __name__ == "__main__":
    with contextlib.suppress(asyncio.CancelledError, KeyboardInterrupt):
        asyncio.run(main())
