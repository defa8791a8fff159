"""Redis commands that the server rejects if they come from a replaced agent, and commands that take effect once."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from redis.exceptions import ClusterCrossSlotError, ResponseError

from tenure._api.fencing import Right, effect_key, fence_names, raise_if_over, run_without_loop, stale_token_error
from tenure._base import errors
from tenure._base.durations import OVERLONG, Seconds, seconds
from tenure._durable.default_keys import check_same_work
from tenure.redis.clients import is_cluster, require_client, script, text
from tenure.redis.command_keys import find_keys
from tenure.redis.integers import CALL_EXACTLY, correct

Command = Sequence[str | bytes | int | float]

KEEP_S = 30 * 86_400
# Lua's `unpack` handles fewer than 8,000 values.
WORDS_MAX = 7_000

# KEYS: two fences, which may be the same, the record that marks the commands as done, and then the commands' keys.
# Listing all keys lets Redis Cluster reject keys in different hash slots before the script runs.
# ARGV: the fencing token, the TTL of the fence in ms, the TTL of the record in ms (0 for no record), and then each
# command, preceded by its length.
# Tokens are compared as text, because Lua rounds large numbers. The corrections (integers.py) come last in the record,
# where older clients ignore them.
FENCED = (
    CALL_EXACTLY
    + """
for fence = 1, KEYS[1] == KEYS[2] and 1 or 2 do
  local newest, token = redis.call('GET', KEYS[fence]), ARGV[1]
  if newest and (#newest > #token or (#newest == #token and newest > token)) then return {'stale', newest} end
  redis.call('SET', KEYS[fence], token, 'PX', ARGV[2])
end

local once, done, replies, corrections = ARGV[3] ~= '0', false, {}, nil
local record = once and redis.call('GET', KEYS[3])
if record then done, replies, corrections = cmsgpack.unpack(record) end
corrections = corrections or {}
if done then return {'done', {replies, corrections}} end

local at, number, failure = 4, 1, nil
while at <= #ARGV and not failure do
  local last = at + tonumber(ARGV[at])
  if number > #replies then  -- Redis has no rollback: skip what an attempt did before it failed
    local reply = call_exactly({unpack(ARGV, at + 1, last)}, number, corrections)
    if type(reply) == 'table' and reply.err then failure = reply.err else replies[number] = reply end
  end
  at, number = last + 1, number + 1
end
if once then redis.call('SET', KEYS[3], cmsgpack.pack(not failure, replies, corrections), 'PX', ARGV[3]) end
if failure then return {'failed', {#replies, failure}} end
return {'done', {replies, corrections}}
"""
)


async def write(redis: Any, right: Right, *commands: Command, name: str = "") -> list[Any]:
    """Run commands such as ``("SET", "report", text)`` atomically after a fencing check. Return the server's replies.

    ``right`` is a run or a lease. If a holder with a newer fencing token has written, this raises StaleToken and runs
    no command. ``name`` is the fence's name, by default that of the run's group, the job or the lease. All writers of
    the same keys must use the same name.

    In Redis Cluster, all keys must be in one hash slot. Use their hash tag as the name, such as ``name="{report}"`` for
    ``{report}:state``, and allow COMMAND INFO and COMMAND GETKEYS in the ACL.
    """
    return await _run_fenced(require_client(redis, blocking=False, otherwise="write_sync"), right, commands, name)


async def once(
    redis: Any, right: Right, *commands: Command, key: str = "", name: str = "", keep: Seconds = KEEP_S
) -> list[Any]:
    """Run commands like `write`, but at most once per key. Later calls get the first call's replies.

    The replies are stored for ``keep`` seconds (default 30 days). The default key is the occurrence's idempotency key,
    and ``key`` distinguishes several effects of one occurrence. Under a lease, ``key`` is required.
    """
    require_client(redis, blocking=False, otherwise="once_sync")
    return await _run_once(redis, right, commands, name, key, keep)


def write_sync(redis: Any, right: Right, *commands: Command, name: str = "") -> list[Any]:
    """The blocking form of `write`."""
    return run_without_loop(_run_fenced(require_client(redis, blocking=True, otherwise="write"), right, commands, name))


def once_sync(
    redis: Any, right: Right, *commands: Command, key: str = "", name: str = "", keep: Seconds = KEEP_S
) -> list[Any]:
    """The blocking form of `once`."""
    require_client(redis, blocking=True, otherwise="once")
    return run_without_loop(_run_once(redis, right, commands, name, key, keep))


async def _run_once(
    redis: Any, right: Right, commands: Sequence[Command], name: str, key: str, keep: Seconds
) -> list[Any]:
    replies = await _run_fenced(redis, right, commands, name, effect_key(right, key), keep)
    check_same_work(right, key, (redis, name), commands)
    return replies


async def _run_fenced(
    redis: Any, right: Right, commands: Sequence[Command], name: str, key: str = "", keep: Seconds = KEEP_S
) -> list[Any]:
    """Run the commands through the script ``FENCED``, and return their replies. With a ``key``, they run only once."""
    _check_commands(commands)
    keep_ms = math.ceil(seconds(keep, "keep", zero=False, longest=OVERLONG) * 1000) if key else 0
    raise_if_over(right)
    # A backfill has the same idempotency key as the original occurrence, but its default fence name may differ. Both
    # must find the same record, so the record's key includes the fence name only if the caller has set one.
    record = f"tenure:done:{name}:{key}" if name else f"tenure:done:{key}"
    names = fence_names(right, name)
    fence = f"tenure:fence:{names[0]}"
    own_keys = [fence, f"tenure:fence:{names[-1]}", record]
    # A script takes a flat list, so each command is preceded by its length.
    words = [word for command in commands for word in (len(command), *command)]

    async def run(keys: Sequence[object]) -> Any:
        return await script(redis, FENCED, [*own_keys, *keys], right.token, KEEP_S * 1000, keep_ms, *words)

    if is_cluster(redis):
        outcome, answer = await run(await find_keys(redis, fence, commands))
    else:
        try:  # A single server needs no exact list, so save the lookup. The second word is usually the key.
            outcome, answer = await run([command[1] for command in commands if len(command) > 1])
        except ClusterCrossSlotError:  # The server is a cluster node after all, and has run nothing.
            outcome, answer = await run(await find_keys(redis, fence, commands))
    if text(outcome) == "stale":
        raise stale_token_error(names[0], right.token, int(answer))
    if text(outcome) == "failed":
        done, why = answer
        raise ResponseError(f"command {done + 1} failed, after {done} had taken effect: {text(why)}")
    replies, corrections = answer
    return correct(replies, corrections)  # Restore the large integers that the script has rounded.


def _check_commands(commands: Sequence[Command]) -> None:
    for number, command in enumerate(commands, 1):
        if not isinstance(command, (tuple, list)) or not 1 <= len(command) <= WORDS_MAX:
            message = f'command {number} must be a tuple of 1 to {WORDS_MAX} words, such as ("SET", "report", text)'
            raise errors.InvalidArgument(message, facts={"field": "commands"})
