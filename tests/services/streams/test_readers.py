"""Which streams are ended, in rounds of a fake clock."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from sidecar.services.streams.readers import CROWD, GROWTH, ROUND_S, TRUST_MAX_S, StreamReaders


class Node:
    def __init__(self, unread=0, read=0):
        self.now_s = 100.0
        self.streams = [["read"] for _ in range(read)] + [["unread"] for _ in range(unread)]
        self.readers = StreamReaders(lambda: self.now_s, lambda: len(self.streams))

    def change(self, after_s=1.01 * ROUND_S):
        """Deliver a change to every stream, and return how many were ended. Readers reconnect."""
        self.now_s += after_s
        ended = [each for each in self.streams if self.readers.should_end(each)]
        gone = set(map(id, ended))
        self.streams = [each for each in self.streams if id(each) not in gone]
        self.streams += [["read"] for each in ended if each == ["read"]]
        return len(ended)


@pytest.mark.parametrize(("read", "rounds"), [(5, 5), (300, 6), (1_500, 12)])
def test_unread_crowd_shrinks_and_readers_stay(read, rounds):
    node = Node(unread=4_200, read=read)
    for _ in range(rounds):
        node.change()
    assert node.streams.count(["read"]) == read
    assert node.streams.count(["unread"]) <= max(CROWD, read)


def test_crowd_of_readers_loses_one_small_sample_in_each_period():
    node = Node(read=500)
    period = int(TRUST_MAX_S / ROUND_S)
    assert max(node.change() for _ in range(3 * period)) == GROWTH
    assert GROWTH <= sum(node.change() for _ in range(3 * period)) <= 3 * GROWTH


def test_unread_crowd_that_joins_trusted_readers_is_sampled_at_once():
    node = Node(read=100)
    for _ in range(200):
        node.change()
    node.streams += [["unread"] for _ in range(3_000)]
    for _ in range(10):
        node.change()
    assert node.streams == [["read"]] * 100


async def test_growing_crowd_rests_and_is_not_sampled(monkeypatch):
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    node = Node(read=10)
    for _ in range(20):
        node.streams += [["unread"] for _ in range(100)]
        assert node.change() == 0
    await node.readers.rest()
    node.change()
    await node.readers.rest()
    growing, steady = (call.args[0] for call in sleep.await_args_list)
    assert growing > 10 * steady


@pytest.mark.parametrize(("unread", "after_s"), [(CROWD, 1.01 * ROUND_S), (4_200, 3 * ROUND_S)])
def test_few_streams_or_rare_changes_end_none(unread, after_s):
    node = Node(unread=unread)
    assert sum(node.change(after_s) for _ in range(20)) == 0
