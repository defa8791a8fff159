"""Effects that fail in chosen ways, for the tests of what an error proves."""

import contextlib
import inspect

import requests
from tenure import testing

from tests.client.failing_servers import PATIENCE

REMEDY = "If it makes only one write, pass one_write="


class ChatError(Exception):
    """The error of a library that Tenure does not know."""


def request(server, method="POST", headers=None):
    with requests.Session() as session:
        session.trust_env = False
        return session.request(method, server.url, headers=headers, timeout=PATIENCE)


def post(server):
    request(server).raise_for_status()


def chat(server, method="POST"):
    if not request(server, method).ok:
        raise ChatError("x" * 10_000)


def post_with_retry(server, method="POST", headers=None):
    with contextlib.suppress(requests.RequestException):
        request(server, method, headers).raise_for_status()
        return
    request(server, method, headers).raise_for_status()


async def run(style, work, **given):
    async def body(run):
        return await work()

    ended = testing.run(style.handler(body), **{"attempts": 3} | given)
    return await ended if inspect.isawaitable(ended) else ended
