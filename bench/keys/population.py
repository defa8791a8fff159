"""The keys that every product is loaded with. Their numbers determine them, so any of them can be checked later."""

from __future__ import annotations

import random
from collections.abc import Iterator
from hashlib import md5

BLOCK = 10_000
SAMPLE = 200


def key_of(number: int) -> bytes:
    """Return 32 hexadecimal digits, which are as random as a UUID."""
    return md5(b"%d" % number, usedforsecurity=False).hexdigest().encode()


def result_of(key: bytes) -> bytes:
    return b'{"id":"%b"}' % key


def list_blocks(count: int) -> Iterator[list[bytes]]:
    """Yield the first ``count`` keys, oldest first."""
    for start in range(0, count, BLOCK):
        yield [key_of(number) for number in range(start, min(count, start + BLOCK))]


def draw_sample(count: int) -> list[bytes]:
    """Return the oldest key, the newest, and random others. They differ each time, so that no cache has them."""
    return [key_of(number) for number in {0, count - 1, *random.sample(range(count), min(count, SAMPLE))}]
