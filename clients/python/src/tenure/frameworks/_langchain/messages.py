"""Converts LangChain's messages, and the commands that contain them, to data that a step can store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from langchain_core.messages import BaseMessage, messages_from_dict

from tenure._inspection.identity.parts import DESCEND, replace_parts

MESSAGE = "$message"


def list_user_contents(messages: Sequence[BaseMessage]) -> list[object]:
    """Return the content of the user's messages, without the parts that are new in every attempt."""
    contents: list[object] = []
    for message in messages:
        # "lc_source" marks a message that LangChain has added, such as a summary.
        if message.type == "human" and "lc_source" not in message.additional_kwargs:
            contents.append([block | {"id": None} for block in message.content_blocks])
    return contents


def store(value: Any, conversation: Sequence[BaseMessage] = ()) -> Any:
    """Convert the messages in ``value`` to data. Those of the conversation become positions, because their IDs vary."""
    return replace_parts(value, lambda each: _store_message(each, conversation))


def restore(value: Any, conversation: Sequence[BaseMessage] = ()) -> Any:
    return replace_parts(value, lambda each: _restore_message(each, conversation))


def _store_message(value: Any, conversation: Sequence[BaseMessage]) -> Any:
    """Return a message as data: its position in the conversation or None, and its fields if it is new or changed."""
    if not isinstance(value, BaseMessage):
        return DESCEND  # `replace_parts` then looks for messages inside the value.
    at = _find_position(value, conversation)
    if at is not None and conversation[at] == value:
        return {MESSAGE: at, "fields": None}
    fields = {name: each for name, each in value if each is not None}
    return {MESSAGE: at, "fields": fields}


def _find_position(message: BaseMessage, conversation: Sequence[BaseMessage]) -> int | None:
    for at, each in enumerate(conversation):
        if each is message or (each.id and each.id == message.id):
            return at
    return None


def _restore_message(value: Any, conversation: Sequence[BaseMessage]) -> Any:
    """Undo `_store_message`. A changed message gets the ID that its original has in this attempt."""
    if not (isinstance(value, dict) and MESSAGE in value):
        return DESCEND
    at = value[MESSAGE]
    fields = value["fields"]
    if fields is None:
        return conversation[at]
    data = fields if at is None else fields | {"id": conversation[at].id}
    return messages_from_dict([{"type": fields["type"], "data": data}])[0]
