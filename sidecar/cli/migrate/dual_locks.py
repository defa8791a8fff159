"""Reports on locks that replicas take in both Redis and Tenure, and implements ``tenure migrate watch``."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any

from sidecar.cli.terminal import output
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.failures import USAGE, CliError
from sidecar.text.durations import rounded_duration
from sidecar.text.packages import install_command

if TYPE_CHECKING:
    from tenure.redis import ChangeOver

Redis = Annotated[str, Option("--redis", metavar="URL", help="The server that has the old locks: redis://host:6379/0.")]

TIMEOUT_S = 10
WATCHER_GONE = timedelta(minutes=5)


def watch(redis: Redis) -> None:
    """Record when old replicas take a lock in Redis, for 'tenure migrate report'. Runs until you stop it."""
    with connect_redis(redis) as client:
        from tenure.redis import change_over

        for number, taken in enumerate(change_over.watch(client)):
            if not number:
                output.line("watching the locks that new replicas take with also=")
            output.lines(f"{_time(datetime.now(UTC))} an old replica took {name}" for name in sorted(taken))
            sys.stdout.flush()


@contextmanager
def connect_redis(url: str) -> Iterator[Any]:
    try:
        import redis
    except ImportError:
        message = "this needs redis-py, which is not installed"
        raise CliError(message, reason="NOT_INSTALLED", status=USAGE, todo=install_command("redis")) from None
    try:
        client = redis.Redis.from_url(url, socket_timeout=TIMEOUT_S, socket_connect_timeout=TIMEOUT_S, protocol=2)
    except ValueError as error:
        raise CliError(f"--redis: {error}", reason="USAGE", status=USAGE) from None
    try:
        with client:
            yield client
    except redis.RedisError as error:
        raise CliError(f"Redis failed: {error}", reason="DATABASE", todo="check --redis, and the server") from None


def report(url: str, needed: timedelta, age_max: timedelta) -> tuple[list[dict[str, Any]], list[str]]:
    """Return a verdict for each lock, and a list of warnings."""
    with connect_redis(url) as client:
        from tenure.redis.change_over import LOCKS, LOCKS_MAX, change_overs

        locks = change_overs(client)
        now = datetime.fromtimestamp(client.time()[0], UTC)
    warnings = [
        f"lock {lock.name}: it has been in dual-lock mode for {(now - lock.began).days} days, last at "
        f"{_time(lock.used)}; remove also=, then its field in the hash {LOCKS}"
        for lock in locks
        if now - lock.began > age_max
    ]
    if len(locks) >= LOCKS_MAX:
        warnings.append(f"only {LOCKS_MAX} locks are recorded: give similar names a pattern=, and delete {LOCKS}")
    if not locks:
        warnings.append("no replica has taken a lock with also= in this database of Redis")
    return [_verdict(lock, now, needed) for lock in locks], warnings


def _verdict(lock: ChangeOver, now: datetime, needed: timedelta) -> dict[str, Any]:
    """Return a lock's part of the report. The lock is ready if no old replica has taken it for the time ``needed``."""
    # A quiet period proves something only if 'tenure migrate watch' is still recording.
    watched = lock.quiet_since and lock.watched_until and now - lock.watched_until < WATCHER_GONE
    ready = bool(watched) and lock.quiet_for >= needed
    if not watched:
        seen = f"an old replica had it at {_time(lock.old_seen)}; " if lock.old_seen else ""
        verdict = f"{seen}old replicas may take it unseen: see 'tenure migrate watch --help'"
    else:
        left = rounded_duration((needed - lock.quiet_for) // timedelta(milliseconds=1))
        todo = "you can remove also=" if ready else f"wait {left} more"
        verdict = f"no old replica took it since {_time(lock.quiet_since)}; {todo}"
    facts = {fact: _time(getattr(lock, fact)) for fact in ("began", "used", "old_seen", "quiet_since", "watched_until")}
    return {"lock": lock.name, "ready": ready, "verdict": verdict, **facts}


def _time(moment: datetime | None) -> str | None:
    return f"{moment:%Y-%m-%dT%H:%M:%SZ}" if moment else None
