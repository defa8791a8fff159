"""Lowers the batch sizes and delays of sealed rows for one run, so that a hundred rows take the paths of millions."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from unittest import mock

from sidecar.consensus import compaction
from sidecar.consensus.sealed import copies, database, keeper, scrub
from sidecar.core.coordination import records
from sidecar.core.jobs import sealing
from sidecar.core.kernel import sealed
from sidecar.proposer import proposer

Choices = dict[tuple[ModuleType, str], tuple[float | None, ...]]  # None leaves a constant as shipped

_BATCHES: Choices = {
    (keeper, "WRITTEN_ROWS"): (2, 10, None),
    (keeper, "WRITTEN_BYTES"): (600, None),
    (keeper, "WRITE_DELAY_S"): (0.02, 0.3, None),
    (keeper, "READS_MAX"): (1, None, None),
    (keeper, "READ_AHEAD_BYTES"): (0, 500, None),
    (database, "BLOCK_ROWS"): (4, 15, 40),
    (database, "BLOCK_BYTES"): (1_500, None),
    (database, "FOUND_BYTES"): (300, 3_000, None),
    (database, "DELETED_ROWS"): (2, 10, None),
    (database, "TALLIED_ROWS"): (25, None),
    (copies, "RETRY_S"): (0.05, 0.5, None),  # A short one duplicates requests and blocks.
    (compaction, "WAITING_BYTES_MAX"): (0, 0, 30_000, None),
}
# These make responses late or rejected, which the actors of other profiles do not expect.
_PRESSURE: Choices = {
    (keeper, "UNWRITTEN_BYTES_MAX"): (3_000, 10_000, None),
    (proposer, "UNWRITTEN_SHED_BYTES"): (6_000, None, None),
    (proposer, "RECORDS_PER_ENTRY_MAX"): (2, None),
    (sealed, "FETCHED_MAX"): (2, 12, None),
    (sealed, "FETCHED_BYTES_MAX"): (1_500, None),
    (sealed, "WANTED_MAX"): (1, 3, None),
    (records, "SEALED_PER_SLICE"): (1, 4, None),
    (records, "SEALED_BYTES_PER_SLICE"): (200, None),
    (sealing, "RECORDS_PER_SLICE"): (2, None),
    (scrub, "STEPS_PER_TURN"): (2, None),
    (scrub, "REST_FACTOR"): (0.5, 1),
    (scrub, "PASS_GAP_MIN_S"): (0.3, 1.5),
}


@contextmanager
def applied(seed: int, *, with_pressure: bool) -> Iterator[dict[str, float]]:
    """Set the constants that a seed draws, and yield them."""
    drawn = {}
    with ExitStack() as stack:
        for (module, name), choices in (_BATCHES | _PRESSURE if with_pressure else _BATCHES).items():
            if (value := random.Random(f"{seed}, {name}").choice(choices)) is not None:
                stack.enter_context(mock.patch.object(module, name, value))
                drawn[name] = value
        yield drawn
