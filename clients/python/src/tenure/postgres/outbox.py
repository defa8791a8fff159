"""The transactional outbox. A message is delivered at least once, after its transaction has committed.

A sender can give a message a lane, which is an ordering key. Messages in the same lane are delivered in commit order.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from tenure._api.fencing import Right, raise_if_over, run_without_loop
from tenure._api.run import Retry
from tenure._base import errors
from tenure._base.runtime.drivers import await_if_needed
from tenure.postgres.drivers import Database, sqlstate_of
from tenure.postgres.fence import NO_FUNCTION, SERIALIZATION_FAILURE, fenced_transaction

log = logging.getLogger("tenure")

# The number of messages that one query reads.
BATCH = 100
ERROR_CHARACTERS_MAX = 1_000

# Selects the next batch. Messages without a lane (ordering key) are paged by ID. Messages in lanes are always read from
# the start, because IDs follow commit order only within one lane. Paging by ID could skip a message that commits late.
# The stopped lanes become the keys of a JSON object, because a lookup in a long array is slow.
WAITING = """
    select id, key, topic, body::text, headers::text, lane from tenure.outbox
    where case when lane is null then id > %s
        else (select jsonb_object(stopped, stopped) from cast(%s as text[]) as stopped) -> lane is null end
    order by id limit %s
"""
SENT = "delete from tenure.outbox where id = %s returning id"
FAILED = "update tenure.outbox set tried = tried + 1, error = %s where id = %s returning id"
SET_ASIDE = "select tenure.set_aside(key) from tenure.outbox where id = %s"


class Undeliverable(Exception):
    """Raise this in ``send`` for a message that can never be sent. It moves to the table ``tenure.undeliverable``."""


@dataclass(frozen=True, slots=True)
class Message:
    """A message from the outbox. ``key`` is the same in every delivery; pass it on so the receiver can deduplicate."""

    key: str
    topic: str
    body: Any
    headers: dict[str, str]
    lane: str | None


async def deliver(connection: Any, right: Right, send: Callable[[Message], Awaitable[object] | object]) -> int:
    """Call ``send`` with each waiting message, and then delete the message. Return the number of messages sent.

    If the agent dies between the two steps, the message is sent again with the same key. If ``send`` fails, later
    messages with the same ordering key (lane) are held back. All other messages are sent, and `Retry` is raised at the
    end. If ``send`` raises `Undeliverable`, the message is set aside and its lane continues. No transaction is open
    during ``send``.
    """
    database = Database(connection)
    sent = 0
    highest_id = 0
    failures: list[str] = []
    stopped: set[str] = set()  # the lanes in which a message has failed

    # Failed messages stay in the table. The query skips them by their stopped lane, or by ID if they have no lane.
    while batch := await _execute_fenced(database, right, WAITING, highest_id, [*stopped], BATCH):
        # A message in a lane can have a lower ID than those of earlier batches.
        last_id = batch[-1][0]
        highest_id = max(highest_id, last_id)
        for message_id, key, topic, body, headers, lane in batch:
            if lane in stopped:
                continue
            raise_if_over(right)
            try:
                await await_if_needed(send(Message(key, topic, json.loads(body), json.loads(headers), lane)))
            except Exception as error:  # noqa: BLE001  stored with the message and reported at the end
                text = _format_for_storage(error)
                await _execute_fenced(database, right, FAILED, text, message_id)
                if isinstance(error, Undeliverable) and await _set_aside(database, right, message_id):
                    log.warning("message %r was moved to the table tenure.undeliverable: %s", key, text)
                    continue
                failures.append(f"{topic} {key}: {text}")
                if lane is not None:
                    stopped.add(lane)
                continue
            await _execute_fenced(database, right, SENT, message_id)
            sent += 1
    if failures:
        raise Retry(f"{sent} messages were sent, {len(failures)} were not; the first: {failures[0]}")
    return sent


async def _execute_fenced(database: Database, right: Right, statement: str, *values: object) -> list[Any]:
    """Run one statement in its own fenced transaction. Repeat it after a serialization failure."""
    while True:
        try:
            async with fenced_transaction(database, right, key=None, name=""):
                return await database.rows(statement, *values)
        except Exception as error:
            if sqlstate_of(error) != SERIALIZATION_FAILURE:
                raise


async def _set_aside(database: Database, right: Right, message_id: int) -> bool:
    """Move a message to ``tenure.undeliverable``, and return whether that was possible."""
    try:
        await _execute_fenced(database, right, SET_ASIDE, message_id)
    except Exception as error:
        if sqlstate_of(error) != NO_FUNCTION:
            raise
        return False  # an older schema: the message stays in the outbox, like any other that failed
    return True


def _format_for_storage(error: Exception) -> str:
    """Return an error's text without NUL characters and lone surrogates, which Postgres cannot store."""
    text = errors.format_error(error).replace("\0", "?")[:ERROR_CHARACTERS_MAX]
    return text.encode(errors="replace").decode()


def deliver_sync(connection: Any, right: Right, send: Callable[[Message], object]) -> int:
    """The blocking form of `deliver`."""
    return run_without_loop(deliver(connection, right, send))
