"""Connects a worker or a lock to a cluster that may still be starting."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from sidecar.cli.terminal.target import NOTICE_AFTER_S, Target

if TYPE_CHECKING:
    import tenure


async def wait_for_cluster(target: Target, connect: Callable[[], Awaitable[tenure.Client]]) -> tenure.Client:
    """Call ``connect`` until it succeeds, and print one notice meanwhile. Raise the errors that waiting cannot cure."""
    from tenure._session.connection import addresses
    from tenure.errors import ConnectError

    connecting = connect()  # This checks the options and does not connect yet.
    candidates = addresses.parse_addresses(target.address)
    sockets_only = all(each.path for each in candidates)

    async def probe() -> list[addresses.ProbeResult]:
        return await asyncio.gather(*(addresses.probe(each, NOTICE_AFTER_S) for each in candidates))

    async def print_notice() -> None:
        await asyncio.sleep(NOTICE_AFTER_S)
        problems = [each.problem for each in await probe()]
        why = "; ".join(problems) if all(problems) else "it is listening, but has not opened a session yet"
        target.print_notice(f"tenure: waiting for the sidecar at {target.address} and its cluster to start: {why}")

    notice = asyncio.create_task(print_notice())
    try:
        while True:
            found = await probe() if sockets_only else []
            if found and not any(each.listening or each.gone for each in found):  # no permission, or an impossible path
                raise ConnectError("; ".join(each.problem for each in found), reason="NO_SIDECAR")
            try:
                return await connecting
            except ConnectError as error:
                # A port that accepts connections and then drops them has other certificates, or is no sidecar.
                if error.reason == "PROTOCOL" or (error.reason == "DISCONNECTED" and not sockets_only):
                    raise
            connecting = connect()
    finally:
        notice.cancel()
