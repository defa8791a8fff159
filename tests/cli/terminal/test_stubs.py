"""The lazy API modules, and the lookup of an RPC by its request."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from sidecar.cli.terminal import stubs

# election.proto has no service of its own.
WITH_SERVICE = [name for name in stubs.__all__ if name.endswith("_pb2") and name != "election_pb2"]


@pytest.mark.parametrize("name", WITH_SERVICE)
def test_every_request_type_maps_to_its_rpc_method(name: str) -> None:
    def path_of(path: str, **_: object) -> str:
        return path

    channel = SimpleNamespace(unary_unary=path_of, unary_stream=path_of, stream_stream=path_of)
    module = getattr(stubs, name)
    (service,) = module.DESCRIPTOR.services_by_name.values()
    for method in service.methods:
        request = getattr(module, method.input_type.name)()
        assert stubs.find_rpc(channel, request) == f"/{service.full_name}/{method.name}"


@pytest.mark.process
def test_help_imports_commands_but_no_generated_module() -> None:
    script = "import sys; from sidecar.cli.app import run; run(['help', '--all']); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=60)
    modules = set(done.stdout.splitlines()[-1].split())
    assert "sidecar.cli.switches" in modules
    assert not modules & {"grpc", "google.protobuf", "tenure.v1"}
