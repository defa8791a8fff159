"""A replica like that of docs/guide/webhooks.md. Its arguments are its form, address, slots and the services' URL."""

from __future__ import annotations

import os
import sys
from urllib.request import urlopen

import aiohttp
import tenure

FORM, ADDRESS, SLOTS, URL = sys.argv[1:]


def post(service: str, event: str, text: str) -> str:
    with urlopen(f"{URL}/{service}/{event}?pid={os.getpid()}", text.encode()) as response:
        return str(response.read().decode())


async def post_async(service: str, event: str, text: str) -> str:
    url = f"{URL}/{service}/{event}?pid={os.getpid()}"
    async with aiohttp.request("POST", url, data=text, raise_for_status=True) as response:
        return await response.text()


# Both forms use the same names, so that each continues the other's events.
@tenure.step(name="draft")
def draft(event: str, text: str) -> str:
    return post("model", event, text)


@tenure.step(name="draft")
async def draft_async(event: str, text: str) -> str:
    return await post_async("model", event, text)


@tenure.effect(name="send", key="event")
def send(event: str, reply: str) -> None:
    post("mail", event, reply)


@tenure.effect(name="send", key="event")
async def send_async(event: str, reply: str) -> None:
    await post_async("mail", event, reply)


def support(run: tenure.SyncRun) -> None:
    event = run.json()
    send(event["id"], draft(event["id"], event["text"]))


async def support_async(run: tenure.Run) -> None:
    event = run.json()
    await send_async(event["id"], await draft_async(event["id"], event["text"]))


agent = tenure.Agent("support", ADDRESS, slots=int(SLOTS))
job = agent.job("support", owner="team-a", runbook_url="https://wiki.example/support")
job(support if FORM == "sync" else support_async)
agent.run()
