"""Helpers that work with both the blocking and the asynchronous client of redis-py."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import redis.asyncio

from tenure._base.runtime.drivers import await_if_needed


def require_client(client: Any, *, blocking: bool, otherwise: str) -> Any:
    """Return the client, or raise TypeError if it is of the wrong kind. ``otherwise`` names the function to suggest."""
    module = redis if blocking else redis.asyncio
    if not isinstance(client, (module.Redis, module.RedisCluster)):
        what = f"{type(client).__module__}.{type(client).__qualname__}"
        other = "an asynchronous" if blocking else "a blocking"
        raise TypeError(f"this needs a {module.__name__}.Redis, not {what}; for {other} client use {otherwise}")
    is_pipeline = hasattr(client, "execute")
    if is_pipeline:
        raise TypeError("this needs the client, not a pipeline: a pipeline would hide the result of the fencing check")
    return client


def is_cluster(client: Any) -> bool:
    return isinstance(client, (redis.RedisCluster, redis.asyncio.RedisCluster))


async def script(client: Any, source: str, keys: Sequence[object], *arguments: object) -> Any:
    """Run a Lua script in one round trip. redis-py loads the script first if the server does not have it."""
    return await await_if_needed(client.register_script(source)(keys=keys, args=arguments))


def text(reply: str | bytes) -> str:
    return reply.decode(errors="replace") if isinstance(reply, bytes) else reply
