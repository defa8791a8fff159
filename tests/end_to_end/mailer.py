"""A replica that emails three customers through an HTTP server. Its options are one JSON argument.

Before each email, plain code requests `/track/CUSTOMER`. A test stops the handler by delaying that response.
"""

import json
import sys
from urllib.request import urlopen

import aiohttp
import tenure

OPTIONS = json.loads(sys.argv[1])
CUSTOMERS = OPTIONS.get("customers", ("ann", "bob", "eve"))
agent = tenure.Agent("shop", OPTIONS["address"], ttl_ms=OPTIONS["ttl_ms"])


def request(path):
    urlopen(f"{OPTIONS['url']}/{path}", b"", timeout=120).close()


async def request_async(path):
    async with aiohttp.request("POST", f"{OPTIONS['url']}/{path}", raise_for_status=True):
        pass


# Decorating loads a part of the client. Inside a handler, that would count against a short run_timeout.
@tenure.effect
def send(customer):
    request(f"email/{customer}")


@tenure.effect
async def send_async(customer):
    await request_async(f"email/{customer}")


def plain(run):
    try:
        for customer in CUSTOMERS:
            request(f"track/{customer}")
            request(f"tracked/{customer}")
            send(customer)
    finally:
        request(f"ended/{run.attempt}")


async def coroutine(run):
    try:
        for customer in CUSTOMERS:
            if OPTIONS["form"] == "blocking":
                request(f"track/{customer}")
            else:
                await request_async(f"track/{customer}")
            request(f"tracked/{customer}")
            await send_async(customer)
    finally:
        request(f"ended/{run.attempt}")


def lead(lease):
    request(f"leads/{lease.token}")
    lease.wait_cancelled(None)


if OPTIONS["form"] == "leader":
    agent.leader(OPTIONS["name"])(lead)
else:
    agent.job(OPTIONS["name"])(plain if OPTIONS["form"] == "plain" else coroutine)
agent.run()
