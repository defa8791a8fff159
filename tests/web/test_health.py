"""The monitoring endpoints under concurrent callers."""

import asyncio

import h11

from sidecar.web.health import Health, HealthServer


class CountedMetrics:
    scrapes = 0

    async def render_async(self):
        self.scrapes += 1
        await asyncio.sleep(0)
        return b"%d" % self.scrapes


async def test_only_concurrent_callers_share_a_scrape():
    server = HealthServer(CountedMetrics(), lambda: Health("", {}), lambda: Health("", {}))
    request = h11.Request(method="GET", target="/metrics", headers=[("host", "localhost")])
    first, *others = (asyncio.create_task(server.handle(request, b"", "test")) for _ in range(3))
    await asyncio.sleep(0)
    first.cancel()
    assert [each.body for each in await asyncio.gather(*others)] == [b"1", b"1"]
    assert (await server.handle(request, b"", "test")).body == b"2"
