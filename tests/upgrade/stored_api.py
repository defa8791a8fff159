"""Calls any sidecar with the messages of one release.

The same messages read a state before and after an upgrade. A field that the release lacked is therefore left out of
both readings, and a field that this version no longer sends is missing from the second.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor

from scripts import releases
from tests.upgrade.cluster import STOP_S

TENANT = "default"
BY = {"actor": "ann", "reason": "a test"}
HOUR_MS = 3_600_000
# Prints the descriptors of a release's API, each file after those that it imports.
_DESCRIBE = """
import importlib, pkgutil, tenure.v1
files = {}
def add(file):
    for each in file.dependencies:
        add(each)
    files[file.name] = file.serialized_pb
for module in pkgutil.iter_modules(tenure.v1.__path__):
    if module.name.endswith("_pb2"):
        add(importlib.import_module(f"tenure.v1.{module.name}").DESCRIPTOR)
print(*(each.hex() for each in files.values()))
"""


@functools.cache
def _load_methods(release: str) -> dict[str, MethodDescriptor]:
    environment = os.environ | releases.get(release).environment
    pool = descriptor_pool.DescriptorPool()
    methods = {}
    printed = subprocess.check_output([sys.executable, "-c", _DESCRIBE], env=environment, text=True)
    for file in map(bytes.fromhex, printed.split()):
        pool.AddSerializedFile(file)
        name = descriptor_pb2.FileDescriptorProto.FromString(file).name
        for service in pool.FindFileByName(name).services_by_name.values():
            methods |= service.methods_by_name
    return methods


class Api:
    def __init__(self, channel: grpc.aio.Channel, release: str) -> None:
        self._channel = channel
        self._methods = _load_methods(release)

    async def call(self, name: str, /, *, secret: str = "", **fields: Any) -> Any:
        """Make a unary call, by default in TENANT. ``secret`` is an access token."""
        method = self._methods[name]
        if "tenant" in method.input_type.fields_by_name:
            fields.setdefault("tenant", TENANT)
        request = message_factory.GetMessageClass(method.input_type)(**fields)
        response = message_factory.GetMessageClass(method.output_type)
        path = f"/{method.containing_service.full_name}/{name}"
        send = self._channel.unary_unary(path, type(request).SerializeToString, response.FromString)
        return await send(request, timeout=STOP_S, metadata=[("authorization", f"Bearer {secret}")] if secret else [])

    async def open_session(self, tenant: str = TENANT) -> dict[str, str]:
        """Open a session that outlasts the test, and return the fields that name it in a request."""
        info = {"agent": "shop", "version": "1.2", "host": "host-1", "labels": {"zone": "a"}}
        opened = await self.call("OpenSession", tenant=tenant, ttl_ms=HOUR_MS, info=info)
        return {"tenant": tenant, "session_id": opened.session.session_id}


@asynccontextmanager
async def connected(address: str, release: str) -> AsyncIterator[Api]:
    # A shared connection would still be backing off after its sidecar's restart.
    async with grpc.aio.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        yield Api(channel, release)
