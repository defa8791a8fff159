"""Keeps the reads of people apart from those of programs, so that an overloaded node still answers the person on call.

On a socket, all callers look the same. So the ``tenure`` command marks its calls, and the dashboard has its own port.
The mark grants no rights and no priority, only other queues.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import NamedTuple, TypeVar

from google.protobuf.message import Message
from tenure.v1 import overview_pb2

from sidecar.services.calls.caller import Caller

T = TypeVar("T")


class Lane(NamedTuple):
    tool: str
    is_status: bool  # an overview without a filter, which many callers share


def lane_of(request: Message, caller: Caller) -> Lane:
    is_status = isinstance(request, overview_pb2.GetOverviewRequest) and not (
        request.search or request.group_id or request.conditions or request.page_token
    )
    return Lane(caller.peer.tool, is_status)


async def run_in_thread(lane: Lane, work: Callable[[], T]) -> T:
    """Run slow work in the lane's only thread. Each further thread would take a turn at the GIL from the event loop."""
    return await asyncio.get_running_loop().run_in_executor(_thread_of(lane), work)


@cache
def _thread_of(_: Lane) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1)
