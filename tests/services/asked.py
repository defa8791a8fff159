"""Operations without a cluster: what they refuse, and what they would propose."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from google.protobuf.message import Message

from sidecar.config.settings import Settings
from sidecar.core.kernel.identity import Role
from sidecar.core.machine import Machine
from sidecar.host.clock import SystemClock
from sidecar.host.open_files import OpenFiles
from sidecar.observability.overload import Overload
from sidecar.services.calls.caller import Access, Operation, Peer
from sidecar.services.registration import Api

PEER = Peer("unix:", Access("a test", Role.ADMIN))


class Noting:
    """A proposer that notes what it is given, and never answers."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.commands: list[Any] = []
        self.halted = ""
        self.on_halt: list[Any] = []
        self.on_level: list[Any] = []
        self.on_results: list[Any] = []
        self.last_handle = 0

    def submit(self, command: Any, done: Any, **_: Any) -> int:
        self.commands.append(command)
        return len(self.commands)

    def subscribe(self, *_: Any) -> None:
        """Nothing happens here."""


def api_with(proposer: Noting, tenants: tuple[str, ...] = ("default", "other")) -> Api:
    settings = Settings(tenants=tenants, node_id="n1")
    runtime: Any = SimpleNamespace(
        settings=settings,
        proposer=proposer,
        clock=SystemClock(),
        draining=False,
        levels=SimpleNamespace(),
        spans=None,
        open_files=OpenFiles(),
    )
    runtime.overload = Overload()
    runtime.node = SimpleNamespace(describe_distrust=lambda: "")
    return Api(runtime)


async def _ask(request: Message) -> list[Any]:
    proposer = Noting()
    api = api_with(proposer)
    operation = operation_for(api, request)
    answers: list[Any] = []
    caller = api.admission.admit(operation, request, PEER, 1_000)
    if operation.is_coroutine:
        answers.append(await operation.serve(request, caller))
    else:
        operation.serve(request, caller, answers.append)
    return proposer.commands or answers


def operation_for(api: Api, request: Message) -> Operation:
    """The one that takes this message."""
    return next(each for each in api.operations.values() if each.method.input_type == request.DESCRIPTOR)


def asked(request: Message) -> Any:
    """The command that a request comes to, or its answer where there is nothing to propose. Raises ApiError."""
    (found,) = asyncio.run(_ask(request))
    return found
