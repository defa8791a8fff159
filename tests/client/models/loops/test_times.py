"""Which changed times of a system prompt are the current time."""

import json
from datetime import datetime
from pathlib import Path

import pytest
import tenure
from tenure import testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.times import list_moments, may_replay

from tests.client.models.days import today

PROMPTS = json.loads((Path(__file__).parents[4] / "clients/conformance/times.json").read_bytes())["prompts"]


def times(text, asked, started):
    minutes = [int(datetime.fromisoformat(f"{each}Z").timestamp()) // 60 for each in (asked, f"2030-01-31T{started}")]
    return {"moments": list_moments(text), "spans": [[each, each] for each in minutes]}


@pytest.mark.parametrize(("old", "old_at", "new", "new_at", "is_current"), PROMPTS)
def test_current_time_moves_with_the_clock(old, old_at, new, new_at, is_current):
    assert may_replay(times(old, old_at, "00:03"), times(new, new_at, "01:07")) == is_current


@pytest.mark.parametrize(("clock", "is_current"), [("02:20", True), ("03:20", False)])
def test_record_without_moments_compares_only_clocks(clock, is_current):
    recorded = {"dates": "a", "clocks": ["00:10"], "spans": times("", "2030-01-31T00:10", "00:03")["spans"]}
    present = times(f"2030-05-05 {clock}", "2030-01-31T02:20", "01:07") | {"dates": "b", "clocks": [clock]}
    assert may_replay(recorded, present) == is_current


async def ask(prompt, *, built=True):
    """Run a loop whose model repeats its prompt."""
    loop = Loop.start(Framework(), "reminder", ["Write it"])

    async def respond():
        return prompt

    return await loop.turn(IN_LOOP, respond, prompt, built=prompt if built else "")


async def answers(*attempts, **options):
    """Return the answers of the last attempt. Each attempt has a list of prompts."""

    async def handler(run):
        got = [await ask(each, **options) for each in attempts[run.attempt - 1]]
        if run.attempt < len(attempts):
            raise tenure.Retry
        return got

    return json.loads((await testing.run(handler, attempts=len(attempts))).result)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("On 2041-03-04 at 09:30", "On 2041-03-05 at 09:30"),
        ("On 2041-03-04 at 09:30", "On 2041-03-04 at 14:30"),
        ("On March 4, 2041", "On March 5, 2041"),
        ("At 2245000000.5", "At 2246000000.5"),
    ],
)
async def test_loop_gets_only_the_turns_of_its_time(old, new):
    assert await answers([old], [new]) == [new]
    assert await answers([old], [new], [new, old]) == [new, old]


async def test_loop_continues_across_midnight(monkeypatch):
    async def handler(run):
        answer = await ask(f"Today is {today(monkeypatch, run.attempt)}. We meet on 2041-03-04 at 09:30")
        seen.append(answer)
        raise tenure.Retry

    seen = []
    await testing.run(handler, attempts=2)
    assert seen == [seen[0]] * 2


async def test_time_in_a_constant_prompt_is_code():
    assert await answers(["We open at 09:00"], ["We open at 10:00"], built=False) == ["We open at 09:00"]


async def test_failed_loop_leaves_no_turn_to_another_time():
    async def handler(run):
        loop = Loop.start(Framework(), "reminder", ["Write it"])
        await loop.turn(IN_LOOP, lambda: "first", "On 2041-03-04", built="On 2041-03-04")
        loop.fail(ValueError())
        return await ask("On 2041-03-05")

    assert (await testing.run(handler)).result == b"On 2041-03-05"
