"""Random variation of retry delays, so that callers that failed together do not retry together."""

from __future__ import annotations

import random

# The module-level generator belongs to the application. Drawing from it on the I/O thread would change the numbers of
# a seeded program, and replicas with the same seed would get the same delays. This one has no state that a fork copies.
_random = random.SystemRandom()


def positive_jitter(delay: float, factor_max: float = 1.2) -> float:
    """Return ``delay`` plus up to 20%, or up to ``factor_max`` times ``delay``."""
    return delay * _random.uniform(1, factor_max)


def random_index(length: int) -> int:
    return int(_random.uniform(0, length)) % length


def negative_jitter(delay: float) -> float:
    """Return ``delay`` minus up to 50%."""
    return delay * _random.uniform(0.5, 1)
