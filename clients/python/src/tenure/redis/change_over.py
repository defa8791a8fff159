"""Tracks a migration from a Redis lock to a lease, to show how long ago an old replica last took the lock.

An old replica is one that still uses only the Redis lock. It leaves no trace once it has released the lock, so `watch`
listens to Redis keyspace notifications. Old replicas take the lock with SET, and new ones with APPEND. The quiet period
is the time in which no old replica took the lock. It counts only while `watch` is listening.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from tenure._api.fencing import run_without_loop
from tenure._base import errors
from tenure.redis.clients import script, text

# A Redis hash with one field for each lock or pattern. All times in it come from the Redis server's clock.
LOCKS = "tenure:locks"
LOCKS_MAX = 1_000
ROUND_S = 1.0
ANSWER_S = 10.0

# ARGV: the maximum number of rows, the field to set to the current time, and then the names of the locks.
NOTE = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
for at = 3, #ARGV do
  local kept = redis.call('HGET', KEYS[1], ARGV[at])
  if kept or (ARGV[2] == 'used' and redis.call('HLEN', KEYS[1]) < tonumber(ARGV[1])) then
    local row = kept and cjson.decode(kept) or {began = now}
    row[ARGV[2]] = now
    redis.call('HSET', KEYS[1], ARGV[at], cjson.encode(row))
  end
end
"""


@dataclass(frozen=True, slots=True)
class ChangeOver:
    """The migration status of a lock that new replicas take both in Tenure and in Redis."""

    name: str
    began: datetime
    """The first time that a new replica requested the lock."""
    used: datetime
    """The last time that a new replica requested the lock."""
    old_seen: datetime | None = None
    """The last time that an old replica was seen holding the lock."""
    watched_since: datetime | None = None
    watched_until: datetime | None = None

    @classmethod
    def of(cls, name: str, row: str | bytes) -> ChangeOver:
        return cls(name, **{fact: datetime.fromtimestamp(ms / 1000, UTC) for fact, ms in json.loads(row).items()})

    @property
    def quiet_since(self) -> datetime | None:
        """The time since which no old replica has taken the lock, as of ``watched_until``.

        None if the lock has never been watched, or if an old replica took it after ``watched_until``.
        """
        if self.watched_since is None or self.watched_until is None:
            return None
        since = max(self.watched_since, self.old_seen or self.watched_since)
        return since if since <= self.watched_until else None

    @property
    def quiet_for(self) -> timedelta:
        return self.watched_until - self.quiet_since if self.quiet_since and self.watched_until else timedelta()


async def note(redis: Any, fact: str, *names: str) -> None:
    """Store the current time for the named locks. ``fact`` is the name of the `ChangeOver` field to set."""
    await script(redis, NOTE, [LOCKS], LOCKS_MAX, fact, *names)


def change_overs(redis: Any) -> list[ChangeOver]:
    """Return the migration status of all locks. ``redis`` must be a blocking client."""
    return [ChangeOver.of(text(name), row) for name, row in sorted(redis.hgetall(LOCKS).items())]


def watch(redis: Any) -> Iterator[set[str]]:
    """Record when old replicas take locks, indefinitely. About once a second, yield the locks that they took.

    Each round ends when the notification for a probe key arrives. That proves that notifications are enabled, and that
    all earlier ones have arrived. After a new subscription, events may have been missed, so `ChangeOver.quiet_since`
    starts again.
    """
    if redis.info("cluster").get("cluster_enabled"):
        raise errors.InvalidArgument("a Redis Cluster cannot be watched: check by hand that no old replica runs")
    space = f"__keyspace@{redis.get_connection_kwargs().get('db', 0)}__:"
    probe = f"{LOCKS}:watcher:{secrets.token_hex(8)}"
    with redis.pubsub() as events:
        events.subscribe(space + probe)
        while True:
            next_round_at = time.monotonic() + ROUND_S
            subscribed = {text(pattern).removeprefix(space) for pattern in events.patterns}
            locks = change_overs(redis)
            new = [space + each.name for each in locks if each.name not in subscribed or not each.watched_since]
            if new:
                events.psubscribe(*new)

            taken: set[str] = set()
            for kind, pattern in _until_probe(redis, events, probe):
                name = pattern.removeprefix(space)
                if kind == "psubscribe":
                    run_without_loop(note(redis, "watched_since", name))
                else:
                    taken.add(name)
            run_without_loop(note(redis, "old_seen", *taken))
            # Only the locks that were subscribed before this round were watched throughout it.
            run_without_loop(note(redis, "watched_until", *subscribed))
            yield taken
            time.sleep(max(next_round_at - time.monotonic(), 0))


def _until_probe(redis: Any, events: Any, probe: str) -> Iterator[tuple[str, str]]:
    """Yield the kind and pattern of each new subscription and each SET of a lock, up to the present.

    The reply to a ping proves that the subscriptions are active. The probe key is then set, and its event comes last.
    """
    events.ping()
    while event := events.get_message(timeout=ANSWER_S):
        kind = event["type"]
        is_set = event["data"] in ("set", b"set")
        if kind == "pong":
            redis.set(probe, "", ex=60)
        elif kind == "psubscribe":
            yield kind, text(event["channel"])
        elif kind == "pmessage" and is_set and not text(event["channel"]).endswith(probe):
            yield kind, text(event["pattern"])
        elif kind == "message" and is_set:  # Only the probe is subscribed without a pattern.
            return
    raise errors.Unavailable("Redis sends no keyspace notifications: add K$ to its setting notify-keyspace-events")
