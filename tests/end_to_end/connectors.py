"""A replica with a leader for each customer. It appends each start and stop of a term to a file that all share."""

import asyncio
import json
import os
import sys

import tenure

plan = json.loads(sys.argv[1])
agent = tenure.Agent("connectors")
terms = os.open(plan["terms"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def note(event, lease, cursor=0):
    os.write(terms, f"{event} {lease.name} {os.getpid()} {lease.token} {cursor}\n".encode())


def next_state(lease):
    """Note the start, and return the next cursor, which counts the terms that have stored one."""
    cursor = int(lease.last_checkpoint or 0)
    note("start", lease, cursor)
    return str(cursor + 1).ljust(plan["checkpoint_bytes"])


async def poll(lease):
    try:
        await lease.checkpoint(next_state(lease))
        note("saved", lease)
        await asyncio.Event().wait()
    finally:
        note("stop", lease)


def poll_in_thread(lease):
    try:
        lease.checkpoint(next_state(lease))
        note("saved", lease)
        lease.wait_cancelled(None)
    finally:
        note("stop", lease)


for number in range(plan["customers"]):
    agent.leader(f"connector:{number}")(poll_in_thread if plan["threads"] else poll)
agent.run()
