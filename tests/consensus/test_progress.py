"""A leader's view of a follower: each rule at the top of progress.py."""

from __future__ import annotations

from sidecar.consensus.ports import SnapshotMeta
from sidecar.consensus.progress import CHUNKS_IN_FLIGHT_MAX, Progress, Transfer, WriteDurations

BYTES_MAX = 1_000
CHUNK = 100


def probed(next_index: int = 10) -> Progress:
    """Return the progress of a follower that has accepted one message."""
    progress = Progress(next_index)
    progress.on_sent(1, 0, 0)
    progress.on_accepted(1, next_index - 1)
    return progress


def test_stale_acknowledgement_does_not_lower_match_index() -> None:
    progress = probed()
    progress.on_sent(2, 5, 50)
    progress.on_sent(3, 5, 50)
    assert progress.next_index == 20
    progress.on_accepted(3, 19)
    progress.on_accepted(2, 14)  # it was overtaken
    assert (progress.match, progress.next_index) == (19, 20)


def test_acknowledgement_does_not_resend_entries_in_flight() -> None:
    progress = probed()
    progress.on_sent(2, 5, 50)
    progress.on_sent(3, 5, 50)
    progress.on_accepted(2, 14)
    assert (progress.match, progress.next_index) == (14, 20)


def test_burst_of_rejections_rewinds_once() -> None:
    progress = probed()
    for round_number in (2, 3, 4):
        progress.on_sent(round_number, 5, 50)
    progress.on_rejected(2, 9, 12, current_round=4)
    assert progress.next_index == 12
    progress.on_sent(5, 1, 10)
    progress.on_rejected(3, 9, 10, current_round=5)
    assert progress.next_index == 13


def test_new_connection_probes_before_opening_window() -> None:
    progress = probed()
    progress.on_sent(2, 5, 50)
    assert progress.has_capacity(BYTES_MAX)
    progress.on_connected(0.0)
    assert progress.next_index == 10  # what was under way died with the old one
    assert progress.has_capacity(BYTES_MAX)
    progress.on_sent(3, 5, 50)
    assert not progress.has_capacity(BYTES_MAX)
    progress.on_accepted(3, 14)
    assert progress.has_capacity(BYTES_MAX)


def test_snapshot_transfer_is_windowed_and_resumable() -> None:
    meta = SnapshotMeta(5, 1, 1, "s", 20 * CHUNK, "00" * 32)
    transfer = Transfer(meta, 0.0, 1.0)
    assert transfer.next_chunk(CHUNK) == (0, CHUNK)
    assert transfer.next_chunk(CHUNK) is None  # the first one asks how much is there already
    transfer.on_ack(7 * CHUNK, 0.0)
    window = [transfer.next_chunk(CHUNK) for _ in range(CHUNKS_IN_FLIGHT_MAX + 1)]
    assert window == [*((number * CHUNK, CHUNK) for number in range(7, 7 + CHUNKS_IN_FLIGHT_MAX)), None]
    transfer.restart(0.0)
    assert transfer.next_chunk(CHUNK) == (0, CHUNK)
    transfer.on_ack(9 * CHUNK, 0.0)
    assert transfer.next_chunk(CHUNK) == (9 * CHUNK, CHUNK)


def test_stalled_transfer_is_probed_with_exponential_backoff() -> None:
    transfer = Transfer(SnapshotMeta(5, 1, 1, "s", 20 * CHUNK, "00" * 32), 0.0, 1.0)
    asked = []
    for tenth in range(100):
        transfer.probe_if_stalled(tenth / 10)
        if transfer.next_chunk(CHUNK) is not None:
            asked.append(tenth)
    assert asked == [0, 11, 32, 73]


def test_the_usual_write_time_is_the_median_of_the_last_five():
    writes = WriteDurations()
    for seconds in (9.0, 0.1, 0.3, 8.0):
        writes.record(seconds)
    assert (writes.usual_s, writes.slowest_s) == (None, 9.0)
    writes.record(0.2)
    assert (writes.usual_s, writes.slowest_s) == (0.3, 9.0)


def test_rejected_append_never_lowers_next_index_below_two():
    progress = probed()
    progress.match = 0
    progress.on_rejected(2, 0, 0, current_round=2)
    assert progress.next_index == 2


def test_reconnect_resets_bytes_in_flight():
    progress = probed()
    progress.on_sent(2, 1, BYTES_MAX)
    progress.on_connected(0.0)
    progress.on_accepted(3, 10)
    progress.on_sent(4, 1, BYTES_MAX - 1)
    assert progress.has_capacity(BYTES_MAX)
    progress.on_sent(5, 1, 1)
    assert not progress.has_capacity(BYTES_MAX)
