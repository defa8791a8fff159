"""A sidecar of its own, for a test that changes its settings or restarts it."""

import contextlib


@contextlib.asynccontextmanager
async def running(node):
    node.start()
    try:
        await node.ready()
        yield node.address
    finally:
        node.kill()
