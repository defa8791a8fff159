"""The lock beside redis-py's own, with a real sidecar and a real server (``make test-databases``)."""

import asyncio
import functools
import inspect
import json
import secrets
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import redis.asyncio
import tenure
from redis.exceptions import LockError, LockNotOwnedError
from tenure.redis import AsyncLock, Lock, change_over

from sidecar.cli import app
from tests.client.double import double
from tests.support.waiting import eventually, wait_until


@pytest.fixture
def server(redis_url):
    with redis.Redis.from_url(redis_url) as server:
        yield server


@pytest.fixture
def client(address):
    with tenure.connect_sync(address, timeout=60) as client:
        yield client


@pytest.fixture
def name():
    return f"report[{secrets.token_hex(4)}]"


@pytest.fixture(params=["redis-py", "tenure", "both"])
def lock(request, server, client, name):
    """Makes a lock. redis-py's own shows that the test expects the right thing."""
    if request.param == "redis-py":
        return functools.partial(server.lock, name)
    return functools.partial(Lock, client, name, also=server if request.param == "both" else None)


@pytest.mark.parametrize(("ours", "theirs"), [(Lock, redis.lock.Lock), (AsyncLock, redis.asyncio.lock.Lock)])
@pytest.mark.parametrize("method", ["__init__", "acquire", "release", "locked", "owned", "extend", "reacquire"])
def test_lock_takes_same_arguments_as_redis_py(ours, theirs, method):
    def arguments(kind):
        found = inspect.signature(getattr(kind, method)).parameters
        return [
            (name, each.default) for name, each in found.items() if name not in ("redis", "client", "also", "pattern")
        ]

    assert arguments(ours) == arguments(theirs)


def test_lock_has_one_holder_at_a_time(lock):
    other = lock(blocking_timeout=0.05)
    with lock() as held:
        assert (held.owned(), other.owned(), other.locked()) == (True, False, True)
        assert not other.acquire(blocking=False) and not held.acquire(blocking=False)
        for wrong in (other.__enter__, other.release, other.reacquire, lambda: held.extend(1)):
            with pytest.raises(LockError):
                wrong()
    assert (held.owned(), held.locked(), other.acquire()) == (False, False, True)


def test_the_timeout_frees_a_lock_that_is_never_released(lock):
    first = lock(timeout=0.05)
    second = lock()
    assert first.acquire() and second.acquire(blocking_timeout=60)
    assert not first.owned()
    for late in (first.reacquire, first.release):
        with pytest.raises(LockNotOwnedError):
            late()
    assert second.owned()


def test_extend_adds_or_replaces_ttl(lock):
    with lock(timeout=600, raise_on_release_error=False) as held:
        assert held.reacquire() and held.extend(0.001)
        assert not lock().acquire(sleep=0.01, blocking_timeout=0.05)
        held.extend(0.001, replace_ttl=True)
        wait_until(lambda: not held.locked(), 60)


@pytest.mark.parametrize("thread_local", [True, False])
def test_lock_ownership_across_threads_follows_thread_local(client, name, thread_local):
    with Lock(client, name, thread_local=thread_local) as held, ThreadPoolExecutor() as pool:
        assert pool.submit(held.owned).result() is not thread_local


def test_old_and_new_replicas_exclude_each_other(server, client, name):
    old = server.lock(name)
    new = Lock(client, name, timeout=600, also=server)
    with new:
        assert not old.acquire(blocking=False) and 0 < server.ttl(name) <= 600
        assert new.extend(600) and server.ttl(name) > 600
        assert new.change_over().old_seen is None
    with old:
        assert new.locked() and not new.acquire(blocking=False)
        assert not client.get_lease(name).holders
    assert new.change_over().old_seen and new.change_over().quiet_since is None


def test_a_successor_takes_over_the_lock_in_redis(server, client, name):
    first = Lock(client, name, also=server)
    second = Lock(client, name, also=server)
    with pytest.raises(LockNotOwnedError, match="operator"), first:
        client.revoke_lease(name, first.lease.token, "test")
        assert second.acquire(blocking_timeout=60)
    assert second.owned()


async def test_async_lock_is_acquired_extended_and_released(redis_url, address, name):
    agent = tenure.Agent("test", address, timeout=60)
    async with redis.asyncio.Redis.from_url(redis_url, decode_responses=True) as server, agent.lifespan():
        lock = AsyncLock(agent, name, timeout=600, sleep=0.01, also=server)
        async with server.lock(name):
            waiting = asyncio.create_task(lock.acquire())
            await eventually(lock.change_over, 60)
            while not waiting.done():  # asyncio.wait_for of Python 3.11, which redis-py uses, can lose a cancellation
                waiting.cancel()
                await asyncio.wait({waiting}, timeout=1)

        async def count():
            async with lock:
                assert await lock.owned() and await lock.extend(1) and await lock.reacquire()
                await server.set("n", int(await server.get("n") or 0) + 1)

        await asyncio.wait_for(asyncio.gather(*(count() for _ in range(5))), 60)
        assert await server.get("n") == "5" and not await lock.locked()


def test_invalid_lock_arguments_are_rejected(server, client):
    with pytest.raises(TypeError, match="pass a Redis client as also="):
        Lock(server, "a")
    with pytest.raises(tenure.InvalidArgument, match="must match"):
        Lock(client, "a", also=server, pattern="order:*")


@pytest.mark.parametrize("redis_url", ["redis", "valkey"], indirect=True)
@pytest.mark.parametrize("pattern", ["", "report*"])
def test_watcher_detects_old_redis_lock_use_without_contention(redis_url, client, name, pattern, monkeypatch):
    monkeypatch.setattr(change_over, "ROUND_S", 0.002)
    with redis.Redis.from_url(redis_url, protocol=2) as server, closing(change_over.watch(server)) as rounds:
        server.config_set("notify-keyspace-events", "K$")
        new = Lock(client, name, also=server, pattern=pattern)
        for _ in range(3):
            with new:
                assert not next(rounds)
        before = new.change_over()
        assert before.quiet_since == before.watched_since is not None
        with server.lock(name):
            pass
        assert next(rounds) == {before.name}
        after = new.change_over()
        assert after.quiet_since == after.old_seen > before.quiet_since
        next(rounds)
        with closing(change_over.watch(server)) as restarted:
            next(restarted), next(restarted)
        assert new.change_over().quiet_since > after.quiet_since, "time without a watcher does not count"


def test_watcher_reports_disabled_keyspace_notifications(redis_url, monkeypatch, capsys):
    monkeypatch.setattr(change_over, "ANSWER_S", 0.1)
    assert app.run(["migrate", "watch", "--redis", redis_url]) != 0
    assert "add K$ to its setting notify-keyspace-events" in capsys.readouterr().err


def test_report_shows_when_old_lock_can_be_removed(redis_url, server, address, client, capsys):
    def report(*options):
        status = app.run(["migrate", "report", "--address", address, "--redis", redis_url, "--check", *options])
        return f"{status} {capsys.readouterr().out}"

    assert report().startswith("1 warning: no replica has taken a lock")
    with Lock(client, "nightly", also=server) as lock:
        assert report("--for", "0").startswith("1 lock nightly: old replicas may take it unseen")
    server.config_set("notify-keyspace-events", "K$")
    with subprocess.Popen([sys.executable, "-m", "sidecar", "migrate", "watch", "--redis", redis_url]) as watcher:
        try:
            wait_until(lambda: lock.change_over().quiet_for, 120)
        finally:
            watcher.kill()
    assert report("--for", "1ms").startswith("0 lock nightly: no old replica took it since 20")
    assert "wait 7.0 d more" in report() and "warning" not in report()
    row = json.loads(server.hget("tenure:locks", "nightly"))
    server.hset("tenure:locks", "nightly", json.dumps({fact: ms - 31.5 * 86_400_000 for fact, ms in row.items()}))
    said = report("--for", "1ms")
    assert "dual-lock mode for 31 days" in said and "may take it unseen" in said


async def test_blocking_locks_wait_for_a_late_sidecar(caplog):
    with tempfile.TemporaryDirectory(prefix="tn-") as directory:
        agent = tenure.Agent("standby", f"unix:{directory}/double.sock", connect_timeout=0.01)
        acquiring = asyncio.gather(AsyncLock(agent, "a").acquire(), asyncio.to_thread(Lock(agent, "b").acquire))
        await eventually(lambda: caplog.text.count("a lease is waiting for a sidecar") == 2)
        async with double(Path(directory)):
            assert await acquiring == [True, True]
            await agent.close()
            await asyncio.to_thread(agent.connect_sync().close)
