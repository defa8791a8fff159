"""The generated API modules of ``tenure.v1``, each imported on first use.

Imports take most of a short command's time, and ``--help`` imports each command that it lists. A command can import
``job_pb2`` from here at the top of its file without loading protobuf or gRPC. Type checkers see the real modules.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from google.protobuf.message import Message
    from grpc.aio import Channel
    from tenure.v1 import (
        access_pb2,
        approval_pb2,
        audit_pb2,
        budget_pb2,
        cluster_pb2,
        dedup_pb2,
        election_pb2,
        job_pb2,
        lease_pb2,
        limit_pb2,
        overview_pb2,
        session_pb2,
        story_pb2,
        switch_pb2,
        tenant_pb2,
    )
else:
    Channel = Any  # only for annotations, so that a command that sends nothing does not load gRPC

__all__ = [
    "Channel", "access_pb2", "approval_pb2", "audit_pb2", "budget_pb2", "cluster_pb2", "dedup_pb2", "election_pb2",
    "find_rpc", "job_pb2", "lease_pb2", "limit_pb2", "overview_pb2", "session_pb2", "story_pb2", "switch_pb2",
    "tenant_pb2",
]  # fmt: skip


class _LazyModule:
    """A placeholder that imports a module of ``tenure.v1`` when one of its attributes is read."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        return getattr(import_module(f"tenure.v1.{self._name}"), attribute)


globals().update({name: _LazyModule(name) for name in __all__ if name.endswith("_pb2")})


def find_rpc(channel: Channel, request: Message) -> Any:
    """Return the stub method that takes ``request``: ``LeaseServiceStub(channel).GetLease`` for a GetLeaseRequest."""
    file = request.DESCRIPTOR.file
    (service,) = file.services_by_name.values()
    (method,) = (each for each in service.methods if each.input_type.full_name == request.DESCRIPTOR.full_name)
    module = import_module(f"tenure.v1.{PurePosixPath(file.name).stem}_pb2_grpc")
    return getattr(getattr(module, f"{service.name}Stub")(channel), method.name)
