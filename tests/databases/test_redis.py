"""Fenced writes in a real Redis and a real Valkey (``make test-databases``)."""

from contextlib import suppress

import pytest
import redis.asyncio
import tenure
from tenure import testing
from tenure.redis import once, once_sync, write, write_sync

from tests.databases import servers
from tests.support.waiting import wait_until

both = pytest.mark.parametrize("redis_url", ["redis", "valkey"], indirect=True)


@pytest.fixture
def server(redis_url):
    with redis.Redis.from_url(redis_url) as server:
        yield server


@pytest.fixture
def lease():
    with testing.cluster(), tenure.connect_sync() as client, client.lease("report") as lease:
        yield lease


@both
@pytest.mark.parametrize("newer", [10, 2**63 - 1])
def test_an_older_token_changes_nothing(server, lease, newer):
    lease._lease.token = newer
    assert write_sync(server, lease, ("SET", "a", "new"), ("INCRBY", "n", 2)) == [b"OK", 2]
    assert write_sync(server, lease, ("INCR", "n")) == [3]
    lease._lease.token = newer - 1
    with pytest.raises(tenure.StaleToken, match=f"with token {newer}; this one has token {newer - 1}") as raised:
        write_sync(server, lease, ("SET", "a", "old"))
    with pytest.raises(tenure.StaleToken):
        once_sync(server, lease, ("INCR", "n"), key="k")
    assert (raised.value.current_token, server.mget("a", "n")) == (newer, [b"new", b"3"])
    assert write_sync(server, lease, ("INCR", "b"), name="another fence") == [1]


@both
@pytest.mark.parametrize("protocol", [2, 3])
async def test_repeated_call_returns_first_replies(redis_url, lease, protocol):
    commands = [("GET", "none"), ("RPUSH", "l", b"\0\xff"), ("LRANGE", "l", 0, -1), ("SET", "s", 1), ("HKEYS", "h")]
    async with redis.asyncio.Redis.from_url(redis_url, protocol=protocol) as server:
        for _ in range(2):
            assert await once(server, lease, *commands, key="k", keep="1h") == [None, 1, [b"\0\xff"], b"OK", []]
            await server.script_flush()
        assert await write(server, lease, ("LLEN", "l")) == [1]
        assert 0 < await server.ttl("tenure:done:k") <= 3_600 < await server.ttl("tenure:fence:default/lease/report")


@both
@pytest.mark.parametrize("wrong", [("LPUSH", "n", 1), ("NONSENSE", "n"), ("SET", "n")])
def test_retried_call_resumes_at_the_redis_command_that_failed(server, lease, wrong):
    with pytest.raises(redis.ResponseError, match="command 2 failed, after 1 had taken effect"):
        once_sync(server, lease, ("INCR", "n"), wrong, ("INCR", "last"), key="k")
    assert once_sync(server, lease, ("INCR", "n"), ("INCR", "m"), ("INCR", "last"), key="k") == [1, 1, 1]
    assert server.get("n") == b"1"


def test_attempts_of_a_run_share_their_effects(server):
    def handler(run):
        counts = [once_sync(server, run, ("INCR", "n"), key=key)[0] for key in ("", "second")]
        if run.attempt == 1:
            raise tenure.Retry
        return counts

    assert testing.run(handler, attempts=2).json() == [1, 2]


def test_invalid_commands_are_rejected_and_write_nothing(redis_url, server, lease):
    for commands in (["SET", "a", 1], [("INCR", "a"), ("SADD", "s", *range(7_000))]):
        with pytest.raises(tenure.InvalidArgument, match="must be a tuple of 1 to 7000 words"):
            write_sync(server, lease, *commands)
    with pytest.raises(tenure.InvalidArgument, match="needs a key"):
        once_sync(server, lease, ("INCR", "a"))
    with pytest.raises(TypeError, match="not a pipeline"):
        write_sync(server.pipeline(), lease, ("INCR", "a"))
    with pytest.raises(TypeError, match="for an asynchronous client use write"):
        write_sync(redis.asyncio.Redis.from_url(redis_url), lease, ("INCR", "a"))
    with pytest.raises(TypeError, match="a run or a lease"):
        write_sync(server, lease.token, ("INCR", "a"))
    assert server.keys() == []
    assert write_sync(server, lease, ("SADD", "s", *range(6_998))) == [6_998]


LARGE = 2**60 + 1
COUNTING = [
    ("SET", "n", LARGE),
    ("INCR", "n"),
    ("incrby", "n", 2**63 - 2 - LARGE),
    (b"DECR", "n"),
    ("DECRBY", "m", 2**63 - 1),
    ("DECR", "m"),
    ("INCRBY", "edge", 2**53 - 1),
    ("INCRBY", "edge", 2),
    ("HINCRBY", "h", "f", -LARGE),
    ("BITFIELD", "b", "SET", "i64", 0, -LARGE, "GET", "u8", 0, "incrby", "i64", 0, -2, "SET", "i64", 0, 2**63 - 1),
    ("BITFIELD", "b", "OVERFLOW", "FAIL", "INCRBY", "i64", 0, 1, "OVERFLOW", "WRAP", "INCRBY", "i64", 0, 2),
    ("BITFIELD", "b", "INCRBY", "u63", "#2", LARGE, "INCRBY", "u54", 301, 2**53 + 1),
    ("BITFIELD_RO", "b", "GET", "u63", 126, "GET", "i64", "#0", "GET", "i64", 1_000),
    ("BITFIELD", "b"),
]


@both
async def test_replies_keep_64_bit_integers(redis_url, server, lease, caplog):
    server.response_callbacks.clear()
    expected = [server.execute_command(*command) for command in COUNTING][1:]
    assert expected[:2] == [LARGE + 1, 2**63 - 1]
    for options in ({"protocol": 2}, {"protocol": 3}, {"protocol": 3, "decode_responses": True}):
        with redis.Redis.from_url(redis_url, **options) as blocking:
            server.flushall()
            assert write_sync(blocking, lease, *COUNTING)[1:] == expected
            server.flushall()
            with pytest.raises(redis.ResponseError, match="command 4 failed"):
                once_sync(
                    blocking, lease, *COUNTING[:3], ("BITFIELD", "b", "SET", "i64", 0, 1, "GET", "u64", 0), key="k"
                )
        async with redis.asyncio.Redis.from_url(redis_url, **options) as client:
            for _ in range(2):
                assert (await once(client, lease, *COUNTING, key="k"))[1:] == expected
    assert "rounded" not in caplog.text


def test_possibly_rounded_integer_logs_warning(server, lease, caplog):
    write_sync(server, lease, ("SET", "a", 1, "PXAT", LARGE), ("PEXPIRETIME", "a"))
    assert "may be rounded" in caplog.text


def test_records_are_compatible_with_release_0_2(server, lease):
    server.eval("redis.call('SET', KEYS[1], cmsgpack.pack(false, {7}))", 1, "tenure:done:k")
    assert once_sync(server, lease, ("INCR", "a"), ("INCRBY", "b", LARGE), key="k") == [7, LARGE]
    read = "local done, replies = cmsgpack.unpack(redis.call('GET', KEYS[1])) return done and replies"
    assert server.eval(read, 1, "tenure:done:k") == [7, LARGE - 1]


@pytest.fixture(params=["redis", "valkey"])
def cluster_url(request):
    options = ("--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1")
    with servers.redis(request.param, *options) as url, redis.Redis.from_url(url) as node:
        node.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16_383)
        wait_until(lambda: node.cluster("INFO")["cluster_state"] == "ok", 60)
        yield url


async def test_redis_cluster_needs_one_hash_tag_for_keys_only(cluster_url, lease):
    commands = [
        ("MSET", "{r}:a", "x", "{r}:b", "y"),
        ("PUBLISH", "news", "hello"),
        ("PING",),
        ("BITOP", "OR", "{r}:c", "{r}:a", "{r}:b"),
        ("OBJECT", "REFCOUNT", "{r}:c"),
        ("ZUNION", 2, "{r}:y", "{r}:z"),
        ("XREAD", "COUNT", 1, "STREAMS", "{r}:s", 0),
    ]
    replies = [b"OK", 0, b"PONG", 1, 1, [], None]
    with redis.RedisCluster.from_url(cluster_url) as cluster, redis.Redis.from_url(cluster_url) as node:
        for foreign in (("INCR", "other"), ("MSET", "{r}:a", 1, "other", 2), ("ZUNIONSTORE", "{r}:z", 1, "other")):
            with pytest.raises(redis.exceptions.RedisClusterException, match="same key slot"):
                write_sync(cluster, lease, ("INCR", "{r}:n"), foreign, name="{r}")
        assert [once_sync(cluster, lease, ("INCR", "{r}:n"), key="k", name="{r}") for _ in "12"] == [[1], [1]]
        assert write_sync(cluster, lease, *commands, name="{r}") == replies
        assert write_sync(node, lease, *commands, name="{r}") == replies
        for wrong in (("NONSENSE", "a"), ("ZUNION", "a"), ("GET",)):
            with pytest.raises(redis.ResponseError, match="command 1 failed"):
                write_sync(cluster, lease, wrong, name="{r}")
    async with redis.asyncio.RedisCluster.from_url(cluster_url, protocol=3) as cluster:
        assert await once(cluster, lease, *commands, key="all", name="{r}") == replies


@pytest.mark.parametrize(
    ("second", "state"), [(("b", 20.5), "failed"), (("a", 50.5), "failed"), (("a", 20.5), "succeeded")]
)
def test_default_key_is_for_one_piece_of_work(server, second, state):
    def handler(run):
        with servers.redis("redis") as url, redis.Redis.from_url(url) as other:
            once_sync(other, run, ("INCR", "elsewhere"))
        once_sync(server, run, ("INCR", "named"), name="another fence")
        for counter, amount in (("a", 20.5), second):
            with suppress(tenure.InvalidArgument):
                once_sync(server, run, ("INCR", counter), ("SET", "amount", amount))

    ended = testing.run(handler, attempts=2)
    assert (ended.state, server.mget("a", "b")) == (state, [b"1", None])
