"""An operator reads and answers a hold of one call, and reads the remedy of a doubt."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from tenure._durable.facts import SEPARATE_CALLS

from tests.cli.agent import agent
from tests.cli.jobs.conftest import Terminal

pytestmark = pytest.mark.process

TEXT = f"book has changed deps.token. {'This is why it is held. ' * 15}Return that value instead"
ANSWERS = {
    "merge": "Merge the calls into one",
    "state": "Continue WITHOUT the change",
    "inputs": "does NOT run with the new inputs",
}


def write_job_file(job: str) -> None:
    Path("jobs.yaml").write_text(f"jobs: [{{name: {job}, owner: a, runbook_url: 'https://a.test', schedule: manual}}]")


async def hold(terminal: Terminal, job: str, kind: str) -> str:
    write_job_file(job)
    await terminal.paste("job apply -f jobs.yaml")
    await terminal.paste(f"job trigger {job} --reason test")
    async with agent(terminal.address()) as one:
        run = await one.claim(job)
        key = await (one.doubt(run, "book", "7", TEXT) if kind == "doubt" else one.hold(run, kind, "book", TEXT))
        await one.complete(run)
    return key


async def read(terminal: Terminal, command: str) -> str:
    return " ".join((await terminal.paste(command)).out.split())


def is_about_a_path(text: str) -> bool:
    return re.search("(new|recorded|whole) path|left-path", text) is not None


@pytest.mark.parametrize("kind", [*ANSWERS, "path", "doubt"])
async def test_every_view_has_the_whole_text(terminal: Terminal, kind: str) -> None:
    job = f"shown-{kind}"
    key = await hold(terminal, job, kind)
    for view in (f"explain {job}", f"job held {job}", f"dedup get {key}", f"dedup resolve --job {job}"):
        for form in ("", " -o wide"):
            text = await read(terminal, view + form)
            assert TEXT in text and ANSWERS.get(kind, "") in text
            assert "dedup get" not in view or text.count(TEXT) == 1, text
            assert is_about_a_path(text) == (kind == "path"), text
            assert kind == "state" or "lacks a change" not in text
            assert kind != "doubt" or re.search("None.*change.*state", text)


@pytest.mark.parametrize("kind", ANSWERS)
async def test_acceptance_says_what_follows_and_clears_nothing(terminal: Terminal, kind: str) -> None:
    key = await hold(terminal, kind, kind)
    for misleading in ("retry --result 7" if kind == "merge" else "retry", "completed", "new-path --result 7"):
        ended = await terminal.paste(f"dedup resolve {key} --attempt 1 --as {misleading} --reason r", 2)
        assert "this hold of book is no effect, and takes no --" in ended.err
    text = await read(terminal, f"dedup resolve {key} --attempt 1 --as new-path --reason r")
    assert ANSWERS[kind] in text and "deps.token" in text and text.endswith("continues.")
    record = json.loads(await read(terminal, f"dedup get {key} --json"))["record"]
    assert record["state_text"] == "retryable" and not record.get("cleared")
    text = await read(terminal, f"explain {kind} -o wide")
    assert "Settled: the" in text and not is_about_a_path(text)


async def test_printed_command_accepts_the_stored_outcome(terminal: Terminal) -> None:
    await hold(terminal, "refund", "inputs")
    shown = (await terminal.paste("job held refund")).out
    assert "varies=" in shown and "do that work by hand" in " ".join(shown.split())
    (command,) = (line for line in shown.splitlines() if line.startswith("tenure dedup resolve"))
    await terminal.paste(command.removeprefix("tenure "))
    assert "no occurrences are held" in await read(terminal, "job held refund")
    assert "the stored outcome of book is accepted" in await read(terminal, "explain refund -o wide")


@pytest.mark.parametrize("view", ["job held", "dedup resolve --job"])
async def test_printed_command_allows_the_second_call(terminal: Terminal, view: str) -> None:
    job = f"again-{view.split()[0]}"
    key = await hold(terminal, job, "merge")
    shown = (await terminal.paste(f"{view} {job}")).out
    assert "ONCE MORE" in shown or "Make this call too" in shown
    (command,) = (line for line in shown.splitlines() if "--as retry" in line)
    await terminal.paste(command.strip().removeprefix("tenure "))
    record = json.loads(await read(terminal, f"dedup get {key} --json"))["record"]
    assert (record["state_text"], record["error"]) == ("failed", SEPARATE_CALLS)
    assert "allowed" in await read(terminal, f"dedup get {key}")
    assert "no occurrences are held" in await read(terminal, f"job held {job}")
    assert "the identical calls of book are not merged" in await read(terminal, f"explain {job} -o wide")


async def test_one_answer_cannot_settle_two_kinds(terminal: Terminal) -> None:
    for kind in ANSWERS:
        await hold(terminal, f"batch-{kind}", kind)
    assert not json.loads(await read(terminal, "dedup resolve --job batch-* --json"))["commands"]
    for cause in ("identical-call", "unrestored-state", "other-inputs"):
        preview = json.loads(await read(terminal, f"dedup resolve --job batch-* --cause {cause} --json"))
        command, *others = preview["commands"].values()
        assert len(others) == (cause == "identical-call")
        await terminal.paste(command.removeprefix("tenure "))
    assert "no occurrences are held" in await read(terminal, "job held batch-*")
