"""Runs the fragments of the guides that a reader cannot paste as they are."""

import asyncio
import re
import sqlite3
import textwrap
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest
import tenure
from tenure import testing
from tenure.v1 import job_pb2

from sidecar.files import job_files
from tests.docs.page import block, parts
from tests.docs.snippet import execute
from tests.docs.test_pages import ROOT


def test_jobs_guide_opens_with_every_state():
    diagram = next(part for part in parts(ROOT / "docs/guide/jobs.md") if part.is_block)
    states = {
        name.removeprefix("OCCURRENCE_STATE_").lower() for name in job_pb2.OccurrenceState.DESCRIPTOR.values_by_name
    }
    assert states - set(re.findall(r"\w+", diagram.text)) == {"unspecified"}


def test_at_most_eight_rules_are_unchecked():
    page = (ROOT / "docs/start/handler-rules.md").read_text()
    section = page.partition("## Rules that Tenure cannot check")[2].partition("\n## ")[0]
    assert 0 < len(re.findall(r"^(?:\d+\.|\*) ", section, re.MULTILINE)) <= 8


def test_fenced_update_rejects_lower_token():
    update = block("guide/leader-election.md", "UPDATE reports")
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("create table reports as select 1 as id, '' as body, 0 as token")
        changed = [database.execute(update, {"id": 1, "body": "", "token": token}).rowcount for token in (5, 5, 4, 6)]
    assert changed == [1, 1, 0, 1]


async def test_each_invoice_is_paid_once_after_retry():
    bank = Mock(**{"charge.return_value": "receipt"})
    books = Mock(**{"mark_paid.side_effect": [None, tenure.NotDone("the books are closed"), None]})
    source = block("guide/steps-and-effects.md", "def collect")
    program = await execute(source, tenure=tenure, bank=bank, books=books, overdue=lambda: [1, 2])
    ended = await asyncio.to_thread(testing.run, program.collect, attempts=2)
    assert (ended.state, bank.charge.call_count, books.mark_paid.call_count) == ("succeeded", 2, 3)


@pytest.mark.parametrize(("found", "calls"), [("charged", 1), (None, 2)])
async def test_lookup_settles_charge_in_doubt(found, calls):
    bank = Mock(**{"charge.side_effect": [TimeoutError(), "charged"], "find_charge.return_value": found})
    program = await execute(block("guide/steps-and-effects.md", "def find_charge"), tenure=tenure, bank=bank)
    ended = await asyncio.to_thread(testing.run, lambda run: program.charge(7), attempts=3)
    assert (ended.result, bank.charge.call_count) == (b"charged", calls)


async def test_request_passes_shared_limit():
    source = block("guide/limits-and-budgets.md", "agent.limit")
    with testing.cluster():
        async with tenure.connect() as client:
            assert (await execute(source, agent=client, ask=AsyncMock(return_value=42))).answer == 42


def test_notification_targets_are_valid_job_keys():
    """The job is only validated, because its URLs name a real service."""
    keys = "name: a\nowner: a\nrunbook_url: https://wiki.example\nschedule: manual\n"
    keys += block("guide/notifications.md", "on_missed: escalate")
    reader = job_files.Reader("jobs.yaml", "default")
    reader.read(f"jobs:\n-\n{textwrap.indent(keys, '  ')}".encode())
    assert not reader.problems


async def test_webhook_call_accepts_a_redelivery():
    with testing.cluster():
        async with tenure.connect() as agent:
            await agent.apply_job("support", owner="a", runbook_url="https://a.example")
            for _ in range(2):
                await execute(block("guide/webhooks.md", "{number}"), agent=agent, event={"id": "e1"}, number=7)
            assert [each.group for each in await agent.occurrences("support")] == ["ticket-7"]
