"""The shortcuts in serializing a step's arguments do not change its stored key."""

import dataclasses
import enum
from collections.abc import Callable
from decimal import Decimal

import pytest
import tenure
from tenure._inspection.identity.arguments import digest
from tenure._inspection.identity.hashing import CHARACTERS_MIN, EMPTY_HASH, Conversations, start_step_hash


@pytest.mark.parametrize("value", [[], "é\ud800", [{"b": 1.0, "a": (None, b"x")}, {1: {2, 3}}, float("nan"), int]])
def test_step_digest_equals_digest_of_whole(value: object) -> None:
    whole = digest(['fräg"e', ["arguments", value], "0a1b", 12])
    assert Conversations().hash(start_step_hash('fräg"e', "arguments"), value).digest_step("0a1b", 12) == whole


@pytest.mark.parametrize("leaf", ['é\ud800"\n', -(10**30), True, None, (), {}, 1.0, 0.5])
def test_digest_of_plain_data_equals_fingerprint(leaf: object) -> None:
    conversation = [{"role": "user", "content": (leaf, {"b": leaf, "a": [leaf]})}]
    assert digest(conversation) == tenure.fingerprint(conversation).hex()


def test_number_and_text_as_keys_differ() -> None:
    assert digest([{1: "a"}]) != digest([{"1": "a"}])


class Role(enum.StrEnum):
    USER = "user"


@dataclasses.dataclass
class Message:
    content: object


# Python takes many of these for equal, although their digests differ.
LEAVES = [1, True, 1.0, Decimal(1), "1", 0, False, -0.0, None, 0.5, Decimal("0.5"), 2**60, 2.0**60, float("nan")]
LEAVES += ["user", Role.USER, {Role.USER: 1}, {1: 1}, {True: 1}, b"x", {2}, (), [[1] * 9], "é\ud800", Message(1)]
SHAPES: dict[str, Callable[[object, object], object]] = {
    "key": lambda messages, other: messages,
    "first": lambda messages, other: [messages, other],
    "last": lambda messages, other: [other, messages],
    "state": lambda messages, other: [{"z": other, "messages": messages, "again": messages}],
}


@pytest.mark.gate
@pytest.mark.parametrize("shape", SHAPES)
def test_digests_follow_every_edit_of_a_conversation(shape: str) -> None:
    conversations = Conversations()
    inner: list[object] = [None]
    model = Message(None)
    messages: list[object] = [{"content": "x" * CHARACTERS_MIN, "parts": inner}, model, "a", "b"]

    def check(other: object = None, name: str = "ask") -> None:
        value = SHAPES[shape](messages, other)
        assert conversations.hash(EMPTY_HASH, value).digest() == digest(value)
        in_step = conversations.hash(start_step_hash(name, "key"), value)
        assert in_step.digest_step("", 0) == digest([name, ["key", value], "", 0])

    for leaf in LEAVES:
        inner[0] = leaf
        check()
    for leaf in LEAVES:
        model.content = leaf
        check()
    for leaf in LEAVES:
        check(other=leaf)
    for leaf in LEAVES:
        messages.append(leaf)
        check()
        check(name="another step")
    while messages:
        messages.pop()
        check()


def test_error_names_the_part_without_a_digest() -> None:
    with pytest.raises(TypeError, match=r"state\.client: object has no canonical form"):
        Conversations().hash(start_step_hash("ask", "key"), [{"state": {"client": object()}}])


def test_conversation_that_contains_itself_is_rejected() -> None:
    messages: list[object] = []
    messages += [messages, messages]
    with pytest.raises(RecursionError):
        Conversations().hash(start_step_hash("ask", "key"), messages)
