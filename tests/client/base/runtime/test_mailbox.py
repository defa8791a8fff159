"""Passing function calls between threads."""

from __future__ import annotations

import asyncio

from tenure._base.runtime.mailbox import Mailbox

from tests.support.waiting import eventually


async def test_posted_calls_arrive_in_order():
    mailbox = Mailbox(asyncio.get_running_loop())
    arrived = []
    for number in range(3):
        mailbox.post(arrived.append, number)
    await eventually(lambda: arrived)
    assert arrived == [0, 1, 2]
