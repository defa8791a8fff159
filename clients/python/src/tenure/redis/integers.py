"""Exact 64-bit integers in the replies of a Redis script.

Redis gives a script each integer reply as a double, which is exact only below 2**53. So the script reads a larger value
again, as text or in two halves, and reports a correction: the command's number, the position in its reply (0 for the
whole reply), and two parts that give the value as ``high * 2**32 + low``.
"""

from __future__ import annotations

import logging
from typing import Any

log = logging.getLogger("tenure")

EXACT_BELOW = 2**53

# Defines the Lua function call_exactly, which works like redis.pcall and appends to `corrections`.
# A BITFIELD command can change one field several times, so the reads of the halves go into the command itself: after an
# INCRBY, which returns the new value, and before a GET or a SET. They must fit into the 8,000 values of `unpack`.
CALL_EXACTLY = """
local function is_rounded(reply) return type(reply) == 'number' and math.abs(reply) >= 2^53 end

local function call_bitfield(words, number, corrections)
  local sent, fields, at, count = {words[1], words[2]}, {}, 3, 0
  local function send(...) for _, word in ipairs({...}) do sent[#sent + 1] = word end end
  while at <= #words do
    local operation = words[at]:upper()
    local length = ({GET = 3, SET = 4, INCRBY = 4, OVERFLOW = 2})[operation]
    if not length or at + length - 1 > #words then return redis.pcall(unpack(words)) end
    local sign, bits = words[at + 1]:match('^([iuIU])(%d+)$')
    local scaled, offset = (words[at + 2] or ''):match('^(#?)(%d+)$')
    local wide = bits and offset and tonumber(bits) > 53 and #sent + #words - at < 7900
    if wide then
      offset = offset * (scaled == '#' and bits or 1)
      local after = operation == 'INCRBY'
      if after then send(unpack(words, at, at + length - 1)) end
      send('GET', sign .. (bits - 32), ('%.0f'):format(offset), 'GET', 'u32', ('%.0f'):format(offset + bits - 32))
      if not after then send(unpack(words, at, at + length - 1)) end
      fields[#fields + 1] = {value = count + (after and 1 or 3), halves = count + (after and 2 or 1)}
      count = count + 3
    else
      send(unpack(words, at, at + length - 1))
      if operation ~= 'OVERFLOW' then
        count = count + 1
        fields[#fields + 1] = {value = count}
      end
    end
    at = at + length
  end
  local all, reply = redis.pcall(unpack(sent)), {}
  if all.err then return all end
  for position, field in ipairs(fields) do
    reply[position] = all[field.value]
    if field.halves and is_rounded(reply[position]) then
      corrections[#corrections + 1] = {number, position, all[field.halves], all[field.halves + 1]}
    end
  end
  return reply
end

local function call_exactly(words, number, corrections)
  local name = words[1]:upper()
  if name == 'BITFIELD' or name == 'BITFIELD_RO' then return call_bitfield(words, number, corrections) end
  local reply, digits = redis.pcall(unpack(words)), nil
  if is_rounded(reply) then
    if name == 'HINCRBY' then
      digits = redis.pcall('HGET', words[2], words[3])
    elseif name == 'INCR' or name == 'INCRBY' or name == 'DECR' or name == 'DECRBY' then
      digits = redis.pcall('GET', words[2])
    end
    if type(digits) == 'string' then corrections[#corrections + 1] = {number, 0, 0, digits} end
  end
  return reply
end
"""


def correct(replies: list[Any], corrections: list[list[Any]]) -> list[Any]:
    """Apply the corrections to the replies and return them. Log a warning if a large integer has no correction."""
    uncorrected = _count_large(replies) - len(corrections)
    for number, position, high, low in corrections:
        value = int(high) * 2**32 + int(low)
        # Lua counts from 1. Position 0 stands for a command's whole reply.
        if position:
            replies[number - 1][position - 1] = value
        else:
            replies[number - 1] = value
    # The commands have taken effect, so an exception would make the caller repeat them or fail for good.
    if uncorrected > 0:
        log.warning("a Redis reply has an integer of 2**53 or more that may be rounded; read it with a plain command")
    return replies


def _count_large(reply: object) -> int:
    if isinstance(reply, list):
        return sum(map(_count_large, reply))
    return int(isinstance(reply, int) and abs(reply) >= EXACT_BELOW)
