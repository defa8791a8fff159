"""Makes the calls of ``idempotent`` functions, through the connection of the present run."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

import tenure
from tenure._session.records.records import begin_in_thread, begin_record

from chaos.handlers.inputs import Customer, build_argument
from chaos.handlers.services import Process
from chaos.handlers.trees import REFUND_PREFIX, Refund

# A captured variable would be an input.
_perform: ContextVar[Callable[[], str]] = ContextVar("perform")


async def refund(process: Process, node: Refund, *, is_sync: bool) -> None:
    """Make the call, and note its outcome. Its result is the amount that the function has refunded."""
    site, amount = str(node.label), node.input_in(process.attempt)

    def perform() -> str:
        process.note("refunded", "refund", site, str(amount))
        return str(amount)

    _perform.set(perform)
    function, *arguments = _bind(node, amount, is_sync)
    # On a sidecar, the keys of all cases share one store.
    key = f"{REFUND_PREFIX}{process.job}-{site}"
    once = _decorate(process.connection, key, function, is_sync)
    try:
        answer = once(*arguments) if is_sync else await once(*arguments)
    except tenure.RecordMismatch:
        answer = "mismatch"
    except (tenure.RecordUnknown, tenure.RecordInProgress):  # A kill has cut an earlier call short.
        answer = "unknown"
    process.note("requested", "refund", site, str(amount), answer)


def _bind(node: Refund, amount: int, is_sync: bool) -> tuple[Any, ...]:
    """Return the function, and then its arguments."""
    customer = Customer(amount, node.shape)

    def plain(amount: object) -> str:
        return _perform.get()()

    def method(self: object) -> str:
        return _perform.get()()

    def closure() -> Any:
        return customer and _perform.get()()

    function: Any = {"self": method, "closure": closure}.get(node.carrier, plain)
    arguments = {"self": [customer], "closure": []}.get(node.carrier, [build_argument(amount, node.shape)])

    @functools.wraps(function)
    async def in_loop(*arguments: object) -> Any:
        return function(*arguments)

    return function if is_sync else in_loop, *arguments


def _decorate(connection: Any, key: str, function: Callable[..., Any], is_sync: bool) -> Any:
    """Apply a client's own decorator. The double has no client, so that method gets only the parts that it uses."""
    begin = functools.partial(begin_record, connection)

    def begin_sync(key: str, **options: Any) -> object:
        return begin_in_thread(connection.io_thread, lambda: begin(key, **options))

    client: Any = SimpleNamespace(begin=begin_sync if is_sync else begin, _state=SimpleNamespace(agent_name="shop"))
    return (tenure.SyncClient if is_sync else tenure.Client).idempotent(client, key=lambda *_: key)(function)
