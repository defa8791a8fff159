"""Sends late tries of unary calls to real voters while a scenario injects its faults."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Mapping

import tenure

from chaos.checking.tries import list_late_tries
from chaos.history import TriedRequest, Writer
from chaos.live.requests import Access
from chaos.live.schedule import AgentsError
from chaos.tries.calls import Voters
from chaos.tries.cases import CASES
from chaos.tries.sender import send_requests

_FINISH_S = 60


@contextlib.asynccontextmanager
async def send_late_tries(addresses: Mapping[str, str], senders: int, writer: Writer, seed: int) -> AsyncIterator[None]:
    """Send requests during the block, and then until each case has had a late try, for at most a minute."""
    if not senders:
        yield
        return
    access = Access()
    untested = set(CASES)
    ended_s = float("inf")

    def record(request: TriedRequest) -> None:
        writer.write(request)
        if list_late_tries(request):
            untested.discard(request.case)

    def is_over() -> bool:
        return time.monotonic() > ended_s + (_FINISH_S if untested else 0)

    async with contextlib.AsyncExitStack() as stack:
        channels = {node: await stack.enter_async_context(access.channel(each)) for node, each in addresses.items()}
        voters = Voters(list(channels), channels.__getitem__, access.tenant, writer.now_us, random.Random(seed))
        sending = asyncio.create_task(send_requests(voters, senders, record, is_over))
        stack.callback(sending.cancel)
        yield
        ended_s = time.monotonic()
        try:
            await asyncio.wait_for(sending, 2 * _FINISH_S)
        except (TimeoutError, tenure.TenureError) as error:
            raise AgentsError(f"the late tries could not be sent: {error!r}") from None
