"""The hooks that run before and after a fork."""

from __future__ import annotations

import math
import weakref
from types import FunctionType
from unittest.mock import Mock, patch

import pytest
import tenure
from tenure._api import agent
from tenure._base.runtime import forks


def test_a_fork_waits_until_the_threads_of_grpc_are_gone():
    at_work = Mock(side_effect=[True, True, False, False])
    closed = {"_used": True, "_grpc_shared": False, "clients": set(), "_wire_objects": set()}
    with patch.multiple(forks, **closed, _grpc_running=at_work, GRPC_EXIT_TIMEOUT_S=math.inf, gc=Mock()):
        forks._before_fork()
        assert not forks._used


def test_forked_child_never_garbage_collects_parent_calls_or_tasks():
    class Inherited:
        pass

    call = Inherited()
    task = Inherited()
    calls = weakref.WeakSet([call])
    tasks = weakref.WeakSet([task])
    # It works on a copy of the module's state: this process has not forked.
    state = vars(forks) | {"_wire_objects": calls, "_tasks": tasks, "_loops": {}}
    FunctionType(forks._after_fork_in_child.__code__, state)()
    del call, task
    assert len(calls) == len(tasks) == 1


@pytest.mark.parametrize("kind", ["lease", "guard"])
async def test_agent_with_lease_or_guard_stays_open_across_fork(server, kind):
    busy = tenure.Agent("busy", server.address)
    close = Mock()
    async with getattr(busy, kind)("report"):
        with patch.multiple(agent, _agents={busy}, _close_in_time=close):
            agent._before_fork()
    await busy.close()
    assert not close.called


@pytest.mark.parametrize("environment", [{}, {forks.FORK_SUPPORT: "1"}])
def test_grpc_fork_support_is_off_unless_environment_sets_it(environment):
    seen = []
    present = dict(environment)
    library = Mock(insecure_channel=lambda _: seen.append(present.get(forks.FORK_SUPPORT)) or Mock())
    with patch.multiple(forks, _initialized=False, grpc=library, os=Mock(environ=present)):
        forks._initialize_grpc()
    assert (seen, present) == ([] if environment else ["0"], environment)
