"""The side effects of importing the package, and environments in which gRPC cannot work."""

from __future__ import annotations

import subprocess
import sys
from types import ModuleType

import pytest
import tenure


@pytest.mark.process
def test_loading_and_connecting_leave_the_environment_as_it_was() -> None:
    program = """
import os
before = dict(os.environ)
import tenure
assert dict(os.environ) == before
try:
    tenure.connect_sync("unix:/nobody/here", connect_timeout=0.1)
except tenure.ConnectError:
    pass
assert dict(os.environ) == before
"""
    environment = {"PATH": "/usr/bin"}
    subprocess.run([sys.executable, "-W", "error", "-c", program], env=environment, check=True, timeout=60)


@pytest.fixture
def patched(monkeypatch: pytest.MonkeyPatch) -> None:
    """As by gevent's ``monkey.patch_all()``. Then the first wait inside of gRPC would never end."""
    module = ModuleType("gevent.monkey")
    module.is_module_patched = lambda name: name == "threading"  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "gevent.monkey", module)


async def test_gevent_is_rejected_immediately(patched: None) -> None:
    with pytest.raises(tenure.ConnectError, match="gevent has replaced the threads"):
        await tenure.connect("unix:/nobody/here")


def test_gevent_is_rejected_by_sync_client(patched: None) -> None:
    with pytest.raises(tenure.ConnectError, match="gevent"):
        tenure.connect_sync("unix:/nobody/here")
    with pytest.raises(tenure.ConnectError, match="gevent"), tenure.Agent("shop").lease("report"):
        pass
