"""The subset of etcd's gRPC API that the benchmarks use.

Python has no well-maintained etcd client, so this module declares the messages with their published field numbers.
"""

from __future__ import annotations

from typing import Any, cast

import grpc.aio
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_Field = descriptor_pb2.FieldDescriptorProto
_BYTES = _Field.TYPE_BYTES
_INT64 = _Field.TYPE_INT64
_UINT64 = _Field.TYPE_UINT64
_BOOL = _Field.TYPE_BOOL
# Maps each message to its fields as (number, type). A string type names another message, and "*" marks it as repeated.
_MESSAGES: dict[str, dict[str, tuple[int, int | str]]] = {
    "Header": {"member_id": (2, _UINT64), "revision": (3, _INT64)},
    "Put": {"key": (1, _BYTES), "value": (2, _BYTES), "lease": (3, _INT64)},
    "Delete": {"key": (1, _BYTES)},
    "Range": {"key": (1, _BYTES), "range_end": (2, _BYTES), "keys_only": (8, _BOOL)},
    "KeyValue": {"key": (1, _BYTES), "value": (5, _BYTES)},
    "Ranged": {"header": (1, "Header"), "kvs": (2, "KeyValue*")},
    "Operation": {"range": (1, "Range"), "put": (2, "Put"), "txn": (4, "Txn")},
    "Result": {"range": (1, "Ranged"), "txn": (4, "TxnDone")},
    # With ``target`` set to 1, etcd compares the revision at which the key was created. That revision is 0 if the key
    # does not exist.
    "Compare": {"target": (2, _INT64), "key": (3, _BYTES), "create_revision": (5, _INT64)},
    "Txn": {"compare": (1, "Compare*"), "success": (2, "Operation*")},
    "TxnDone": {"succeeded": (2, _BOOL), "results": (3, "Result*")},
    "NewWatch": {"key": (1, _BYTES), "range_end": (2, _BYTES), "start_revision": (3, _INT64)},
    "Watch": {"create": (1, "NewWatch")},
    "Event": {"type": (1, _INT64), "kv": (2, "KeyValue")},
    "Watched": {"created": (3, _BOOL), "canceled": (4, _BOOL), "events": (11, "Event*")},
    "Grant": {"ttl": (1, _INT64), "id": (2, _INT64)},
    "Granted": {"id": (2, _INT64), "ttl": (3, _INT64)},
    "Lease": {"id": (1, _INT64)},
    "Lock": {"name": (1, _BYTES), "lease": (2, _INT64)},
    "Status": {"header": (1, "Header"), "leader": (4, _UINT64)},
    "Nothing": {},
}


def _classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="bench/etcd.proto", package="bench", syntax="proto3")
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, (number, kind) in fields.items():
            label = _Field.LABEL_REPEATED if str(kind).endswith("*") else _Field.LABEL_OPTIONAL
            added = message.field.add(name=field, number=number, label=label)
            if isinstance(kind, str):
                added.type = _Field.TYPE_MESSAGE
                added.type_name = f".bench.{kind.rstrip('*')}"
            else:
                added.type = cast(Any, kind)
    made = message_factory.GetMessages([file], descriptor_pool.DescriptorPool())
    return {name: made[f"bench.{name}"] for name in _MESSAGES}


M = _classes()


class Api:
    """A caller of etcd methods over one channel. Method names include the service, as in "KV/Put"."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self._methods: dict[str, Any] = {}

    async def __call__(self, method: str, request: Any, answer: str, timeout_s: float) -> Any:
        """Make a unary call. ``answer`` is the name of the response message type."""
        known = self._methods.get(method)
        if known is None:
            serialize = type(request).SerializeToString
            parse = M[answer].FromString
            known = self._methods[method] = self._channel.unary_unary(_path(method), serialize, parse)
        return await known(request, timeout=timeout_s)

    def stream(self, method: str, request: str, answer: str) -> Any:
        """Open a bidirectional stream that stays open until it is cancelled."""
        return self._channel.stream_stream(_path(method), M[request].SerializeToString, M[answer].FromString)()


def _path(method: str) -> str:
    return f"/{'v3lockpb' if method.startswith('Lock/') else 'etcdserverpb'}.{method}"


def put_if_absent(key: bytes, value: bytes, lease: int = 0) -> Any:
    """Return a transaction that puts the key only if the key does not exist."""
    absent = M["Compare"](target=1, key=key, create_revision=0)
    return M["Txn"](compare=[absent], success=[M["Operation"](put=M["Put"](key=key, value=value, lease=lease))])
