"""A worker of any release, with the arguments ``ADDRESS JOB URL``. It answers each line of its input with JSON.

"fail" and "succeed" serve one run. "write" uses that run for a fenced write, and returns whether it was accepted.
"""

import asyncio
import json
import os
import sys
from pathlib import Path

import psycopg
import redis
import tenure
from tenure.postgres import fence as postgres_fence
from tenure.redis import fence as redis_fence

# A frozen process has passed this check before it was replaced, so only the server can reject its write.
postgres_fence.raise_if_over = lambda right: None
redis_fence.raise_if_over = lambda right: None


def write(url, run):
    try:
        if url.startswith("redis"):
            with redis.Redis.from_url(url) as server:
                redis_fence.write_sync(server, run, ("SET", "answer", run.token))
        else:
            with psycopg.connect(url) as connection:
                postgres_fence.enter_sync(connection, run)
    except tenure.StaleToken:
        return False
    return True


async def main(address, job, url):
    assert Path(tenure.__file__).parent == Path(os.environ["CLIENT_FOLDER"])
    runs = []
    async with tenure.connect(address) as client:

        @client.job(job)
        async def handle(run):
            runs.append(run)
            client.stop_work()
            if command == "fail":
                raise tenure.Retry("frozen")

        while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
            if command != "write":
                await client.work(slots=1)
            print(json.dumps(write(url, runs[-1]) if command == "write" else runs[-1].attempt), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
