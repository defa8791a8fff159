"""Finds the keys of Redis commands, which a script must declare in a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tenure.redis.clients import script

# The lookups are scripts, so that they reach the fence's node and redis-py does not reshape their replies.
# POSITIONS returns the first key's position, the last one's, and the step between keys. It returns an empty list if the
# positions depend on the arguments, and nil for an unknown command.
POSITIONS = """
local info = redis.call('COMMAND', 'INFO', ARGV[1])[1]
if not info then return false end
if info[10] and #info[10] > 0 then return {} end  -- it has subcommands
for _, flag in ipairs(info[3]) do
  if flag.ok == 'movablekeys' then return {} end
end
return {info[4], info[5], info[6]}
"""
# KEYS_OF returns positions too, because a client that decodes replies would fail on a binary key. The server reports
# an error for a command without keys, and for a malformed one, which then fails when it runs.
KEYS_OF = """
local is_key, positions = {}, {}
for _, key in ipairs(redis.pcall('COMMAND', 'GETKEYS', unpack(ARGV))) do is_key[key] = true end
for at = 2, #ARGV do
  if is_key[ARGV[at]] then positions[#positions + 1] = at - 1 end
end
return positions
"""

# The replies of POSITIONS by command name. Only commands that a server knows are stored, which bounds the size.
_positions: dict[object, list[int]] = {}


async def find_keys(redis: Any, fence: str, commands: Sequence[Sequence[object]]) -> list[object]:
    """Return the keys of all commands, according to the server that has the key ``fence``."""
    keys: list[object] = []
    for command in commands:
        name = command[0].upper() if isinstance(command[0], (str, bytes)) else command[0]
        if name not in _positions:
            found = await script(redis, POSITIONS, [fence], name)
            if found is None:  # The server does not know the command, which will fail when it runs.
                continue
            _positions[name] = found
        match _positions[name]:
            case []:  # The positions depend on the arguments.
                keys += [command[at] for at in await script(redis, KEYS_OF, [fence], *command)]
            case [first, last, step] if first:  # A command without keys has 0 as its first position.
                end = None if last == -1 else last + 1  # a negative position counts from the end
                keys += command[first:end:step]
    return keys
