"""Three uses of Redis: replacing redis-py's lock, rejecting a stale write, and counting each occurrence once.

REDIS_URL=redis://localhost/15 python examples/redis_agent.py
"""

import os
import secrets

import tenure
from redis import Redis
from tenure import testing
from tenure.redis import Lock, once_sync, write_sync

redis = Redis.from_url(os.environ["REDIS_URL"], socket_timeout=10)
agent = tenure.Agent("reporter")
# The example starts a new cluster each time, so fencing tokens restart at 1 and need a new fence.
FENCE = f"example-{secrets.token_hex(4)}"


def two_writers() -> None:
    # This replaces redis.lock("draft", timeout=60). Remove also= once no replica uses the Redis lock any more.
    with Lock(agent, "draft", timeout=60, also=redis) as older, Lock(agent, "final") as newer:
        write_sync(redis, newer.lease, ("SET", "example:title", "final"), name=FENCE)
        try:
            write_sync(redis, older.lease, ("SET", "example:title", "draft"), name=FENCE)
        except tenure.StaleToken as error:
            print(f"rejected: {error}", flush=True)


@agent.job("report", owner="team-a", runbook_url="https://wiki.example/report", schedule="every 1s")
def report(run: tenure.SyncRun) -> None:
    text = f"all is well at {run.due_local:%H:%M:%S}"
    number, _ = once_sync(redis, run, ("INCR", "example:count"), ("SET", "example:last", text), name=FENCE)
    print(f"report {number}: {text}", flush=True)


if __name__ == "__main__":
    with testing.sidecar() as sidecar:  # in production, a sidecar runs next to each agent
        os.environ["TENURE_ADDRESS"] = sidecar.address
        two_writers()
        agent.connect_sync().close()  # the connection that the locks used; run() opens its own
        agent.run()
