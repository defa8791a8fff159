"""Runs an effect that claims to make one write, with each HTTP library whose requests are observed."""

import aiohttp
import httpx2
import pytest
import requests
import tenure
from tenure import testing

from tests.client.failing_servers import PATIENCE


async def with_requests(method, url, body=b"", headers=None):
    with requests.Session() as session:
        session.trust_env = False
        return session.request(method, url, data=body, headers=headers, timeout=PATIENCE)


async def with_httpx(method, url, body=b"", headers=None):
    async with httpx2.AsyncClient(trust_env=False, timeout=PATIENCE) as client:
        return await client.request(method, url, content=body, headers=headers)


async def with_aiohttp(method, url, body=b"", headers=None):
    async with aiohttp.ClientSession() as session, session.request(method, url, data=body, headers=headers) as response:
        return response


every_library = pytest.mark.parametrize("send", [with_requests, with_httpx, with_aiohttp])


async def run_effect(function):
    async def handler(run):
        await tenure.effect(function, one_write=True)()

    return (await testing.run(handler, attempts=2)).state
