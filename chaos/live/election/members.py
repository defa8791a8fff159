"""The function with which a replica leads each member of the family. It counts up in the member's checkpoint."""

from __future__ import annotations

import asyncio
import contextlib

import tenure
from msgspec.structs import replace

from chaos.history import FAMILY, MemberTerm, Writer

POLL_S = 2.0


def campaign(agent: tenure.Agent, replica: str, size: int, history: Writer) -> None:
    async def lead(lease: tenure.Lease) -> None:
        count = int(lease.last_checkpoint or 0)
        term = MemberTerm(client=replica, name=lease.name, token=lease.token, from_us=history.now_us(), read=count)
        history.write(term)
        try:
            while True:
                count += 1
                with contextlib.suppress(tenure.TenureError):
                    await lease.checkpoint(count)
                    term = replace(term, stored=count)
                    history.write(term)
                await asyncio.sleep(POLL_S)
        finally:
            # Read the clock first. A freeze between the two reads then cannot give a late time to an earlier `valid`.
            until_us = history.now_us()
            history.write(replace(term, until_us=until_us, was_valid=lease.valid))

    for number in range(size):
        agent.leader(f"{FAMILY}{number}")(lead)
