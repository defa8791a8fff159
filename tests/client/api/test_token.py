"""The access token of one client."""

import hashlib
import logging

import grpc.aio
import pytest
import tenure
from tenure.v1 import access_pb2, access_pb2_grpc

from tests.client.sidecar_helpers import MANUAL
from tests.support import sidecars


@pytest.mark.process
async def test_token_belongs_to_one_client_and_is_not_shown(monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    tokens = {role: f"tenure_{role * 9}" for role in ("AGENT", "OPERATOR")}
    with sidecars.running_sync() as node:
        async with grpc.aio.insecure_channel(node.address) as channel:
            for role, token in tokens.items():
                request = access_pb2.CreateTokenRequest(
                    name=role.lower(), tenant="default", role=f"ACCESS_ROLE_{role}", actor="ann", reason="test",
                    sha256=hashlib.sha256(token.encode()).digest(), expires_after_ms=3_600_000, request_id=role,
                )  # fmt: skip
                await access_pb2_grpc.AccessServiceStub(channel).CreateToken(request, timeout=30)
        monkeypatch.setenv("TENURE_TOKEN", tokens["AGENT"])
        as_operator = tenure.connect(node.address, token=tokens["OPERATOR"] + "\n")
        async with as_operator as backend, tenure.connect(node.address) as worker:
            await backend.apply_job("task", protected=True, **MANUAL)
            await backend.set_budget("ann", usd="1/day")
            for call in (
                worker.set_budget("ann", usd="9/day"),
                worker.edit_job("task", enabled=False),
                worker.cancel_occurrence(await worker.trigger_job("task")),
                worker.delete_job("gone", erase=True),
            ):
                with pytest.raises(tenure.PermissionDenied):
                    await call
            assert tokens["OPERATOR"] not in f"{backend!r} {backend._connection.options!r} {caplog.text}"


@pytest.mark.parametrize("token", [b"secret", "secret\nsecret", "secreté"])
def test_malformed_token_is_rejected_unseen(token):
    with pytest.raises(tenure.InvalidArgument) as caught:
        tenure.Agent("backend", token=token)
    assert "secret" not in str(caught.value)
