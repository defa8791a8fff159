"""Everything that a program and an operator can do, and what they are told. Run as a file, by whatever release is in
its path: it uses only what every tested release has.

``client ADDRESS``: by the client library. In the end it holds a lease, has a record and a run under way and somebody in
line, says so, and stays until it is killed. ``commands ADDRESS``: by the command line, on what the client has left.
``look ADDRESS``: only lists what there is.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import enum
import io
import json
import os
import sys
import tempfile
from collections.abc import Awaitable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import tenure

ABOUT: Any = {"owner": "tests", "runbook_url": "https://runbooks.test/story"}
JOBS = """
jobs:
  - name: daily
    owner: team-a
    runbook_url: https://example.org/runbook
    schedule: {cron: 30 2 * * *, zone: Europe/Berlin}
    timeout: 10m
    payload: hello
  - name: orphan
    owner: team-b
    runbook_url: https://example.org/runbook
    schedule: manual
"""


def plain(value: Any) -> Any:
    """As JSON can say it."""
    if dataclasses.is_dataclass(value):
        return {each.name: plain(getattr(value, each.name)) for each in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {str(key): plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if isinstance(value, datetime):
        return value.isoformat()
    return value


async def refused(call: Awaitable[object]) -> Any:
    try:
        got = await call
    except tenure.TenureError as error:
        return {"error": type(error).__name__, "reason": error.reason, "facts": sorted(error.facts)}
    return {"not refused": plain(got)}


# ---- the client ------------------------------------------------------------------------------------------------


class Program:
    def __init__(self) -> None:
        self.said: dict[str, Any] = {"fingerprint": tenure.fingerprint({"b": [1, 2.5, None], "a": "ü"}).hex()}

    def say(self, what: str, value: Any) -> None:
        self.said[what] = plain(value)

    async def leases(self, one: tenure.Client, two: tenure.Client) -> None:
        lease = await one.acquire("story/lease", metadata="first", lock_delay_ms=10)
        self.say("held", await one.get_lease("story/lease"))
        self.say("a lease that is held", await refused(two.acquire("story/lease")))
        waiting = asyncio.create_task(two.acquire("story/lease", wait=30, priority=5))
        while not (seen := await one.get_lease("story/lease")).waiters:
            pass
        self.say("with one in line", seen)
        await lease.release()
        next_one = await waiting
        self.say("an old token", await one.check("story/lease", lease.token))
        self.say("the token", await one.check("story/lease", next_one.token))
        one.on_granted(lambda given: None)
        await next_one.transfer(one.session_id)
        self.say("transferred", await two.get_lease("story/lease"))
        self.say("a semaphore", (await one.acquire("story/semaphore", capacity=2)).valid)
        self.say("no name", await refused(one.acquire("")))
        self.say("leases", [each async for each in one.list_leases("story/")])

    async def records(self, one: tenure.Client, two: tenure.Client) -> None:
        begun = await one.begin("story/done", {"bill": 7}, on_owner_loss="retry")
        assert isinstance(begun, tenure.Attempt)
        self.say("in progress", await two.begin("story/done", {"bill": 7}))
        self.say("with another payload", await refused(two.begin("story/done", {"bill": 8})))
        await begun.complete(b"paid")
        self.say("replayed", await two.begin("story/done", {"bill": 7}))
        for name, retryable in (("story/again", True), ("story/failed", False)):
            begun = await one.begin(name, on_owner_loss="retry")
            assert isinstance(begun, tenure.Attempt)
            await begun.fail("no", retryable=retryable)
            self.say(name, await one.get_record(name))
        self.say("failed for good", await two.begin("story/failed"))
        async with tenure.connect(agent="lost") as lost:
            await lost.begin("story/unknown", on_owner_loss="unknown")
        while (unknown := await one.get_record("story/unknown")).state is not tenure.RecordState.UNKNOWN:
            pass
        self.say("unknown", unknown)
        self.say("no record", await refused(one.get_record("story/none")))

        @one.idempotent(key=lambda number: f"story/function-{number}", on_owner_loss="retry")
        async def double(number: int) -> int:
            return 2 * number

        self.say("a function", [await double(4), await double(4), await one.get_record("story/function-4")])

    async def jobs(self, one: tenure.Client, two: tenure.Client) -> None:
        hanging = asyncio.Event()

        @one.job(
            "story-work",
            **ABOUT,
            attempts_max=3,
            retry_initial=0.1,
            retry_max=0.1,
            overlap_policy="allow",
            concurrent_max=5,
        )
        async def work(run: tenure.Run) -> dict[str, Any]:
            if run.payload == b"hang":
                hanging.set()
                await asyncio.Event().wait()
            if run.payload == b"permanent":
                raise tenure.Permanent("never")
            if run.attempt == 1:
                await run.checkpoint({"page": 1})
                raise tenure.Retry("once more")
            return {"seen": run.last_checkpoint.decode() if run.last_checkpoint else "", "attempt": run.attempt}

        self._working = asyncio.create_task(one.work(slots=5))
        while not await served(two, "story-work"):
            assert not self._working.done(), self._working
        for payload, state in (("retry", "succeeded"), ("permanent", "failed")):
            await two.trigger_job("story-work", payload=payload, reason="story", actor="someone")
            while (await two.occurrences("story-work", limit=1))[0].state != state:
                pass
        self.say("ended", await two.occurrences("story-work"))
        await two.apply_job("story-daily", **ABOUT, schedule="0 9 * * *", zone="Europe/Berlin", labels={"a": "b"})
        again = await two.apply_job(
            "story-daily", **ABOUT, schedule="0 9 * * *", zone="Europe/Berlin", labels={"a": "b"}
        )
        self.say("the same again", again)
        self.say("a wrong revision", await refused(two.apply_job("story-daily", expected_revision=7, **ABOUT)))
        after = datetime(2030, 3, 30, tzinfo=UTC)
        self.say("preview", await two.preview_job("story-daily", count=3, after=after))
        self.say("a bad schedule", await refused(two.apply_job("bad", **ABOUT, schedule="0 25 * * *")))
        # The interval is long, because a due time between two views of the cluster would make them differ.
        await two.apply_job(
            "story-interval", **ABOUT, schedule=timedelta(days=365), delivery="at_most_once", misfire_policy="all",
            catch_up_max=5, catch_up_window=2_678_400.0,  # Its default has changed.
            jitter=30.0, priority=3, canary={"percent": 10, "label": "track", "value": "new"},
        )  # fmt: skip
        self.say("jobs", [await two.get_job(name) for name in ("story-work", "story-daily", "story-interval")])
        await two.trigger_job("story-work", payload="hang", reason="story", actor="someone")
        await hanging.wait()

    async def switches(self, one: tenure.Client, two: tenure.Client) -> None:
        switch = await two.set_switch("pause", "story", job="story-daily", actor="someone")
        self.say("a switch", switch)
        self.say("switched off", await refused(two.trigger_job("story-daily")))
        self.say("cleared", await two.clear_switch(switch.switch_id, "over", actor="someone"))
        await two.set_switch("drain", "to stay", job="story-interval", actor="someone", expires_after=86_400)
        self.say("state", one.switch_state("story-work"))

    async def watch(self, two: tenure.Client) -> None:
        watch = two.watch(1)
        seen: list[list[str]] = []
        while not seen or seen[-1][0] != "SWITCH_SET" or seen[-1][1] != "to stay":
            event = await anext(watch)
            seen.append([event.kind.name, event.reason])
        await watch.aclose()
        self.say("events", sorted({kind for kind, _ in seen}))


async def served(client: tenure.Client, job: str) -> bool:
    try:
        return (await client.get_job(job)).free_slots > 0
    except tenure.NotFound:
        return False  # its worker is about to create it


async def client(address: str) -> None:
    program = Program()
    # What it leaves must outlive a restart of the sidecar.
    stays: Any = {"ttl_ms": 3_600_000, "disconnect_grace_ms": 3_600_000, "switch_staleness": 3_600}
    async with (
        tenure.connect(address, agent="one", version="1", host="here", labels={"a": "b"}, **stays) as one,
        tenure.connect(address, agent="two", host="there", **stays) as two,
    ):
        await program.leases(one, two)
        await program.records(one, two)
        await program.jobs(one, two)
        await program.switches(one, two)
        await program.watch(two)
        await one.begin("story/under way", on_owner_loss="retry")
        in_line = asyncio.create_task(two.acquire("story/lease", wait=3_600))
        while not (await one.get_lease("story/lease")).waiters:
            pass
        print(json.dumps(program.said), flush=True)
        await in_line


# ---- the command line ------------------------------------------------------------------------------------------


def command(*arguments: str) -> Any:
    """Return a command's output and exit status. It runs in this process, because starting one is slow."""
    from sidecar.cli import main

    sys.argv = ["tenure", *arguments]
    out = io.StringIO()
    err = io.StringIO()
    status = 0
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            main()
        except SystemExit as end:
            status = end.code if isinstance(end.code, int) else int(end.code is not None)
    said: Any = out.getvalue()
    if "--json" in arguments:
        said = [json.loads(line) for line in said.splitlines()] if "watch" in arguments else json.loads(said or "null")
    else:
        said = bool(said)  # words may change
    reason = json.loads(err.getvalue())["error"]["reason"] if status and "--json" in arguments else ""
    return {"status": status, "said": said, "reason": reason}


LISTS = (
    ("session", "ls", "--json"), ("lease", "ls", "--json"), ("lease", "get", "story/lease", "--json"),
    ("dedup", "ls", "--json"), ("dedup", "get", "story/done", "--json"), ("dedup", "get", "story/failed", "--json"),
    ("job", "ls", "--json"), ("job", "show", "story-work", "--json"), ("job", "show", "story-interval", "--json"),
    ("job", "history", "story-daily", "--json"), ("job", "occurrences", "--json"),
    ("runs", "--json"), ("switch", "ls", "--json"), ("explain", "story-work", "--json"),
)  # fmt: skip


def look() -> dict[str, Any]:
    return {" ".join(each): command(*each) for each in LISTS}


def commands() -> dict[str, Any]:
    said = look()

    def run(*arguments: str) -> Any:
        said[" ".join(each for each in arguments if not each.startswith("/"))] = done = command(*arguments)
        return done["said"]

    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "jobs.yaml"
        file.write_text(JOBS)
        run("job", "apply", "--dry-run", "--json", "-f", str(file))
        run("job", "apply", "--json", "-f", str(file))
        file.write_text(JOBS.replace("10m", "20m"))
        run("job", "apply", "--reason", "longer", "--json", "-f", str(file))
    run("job", "show", "daily")
    run("job", "show", "daily", "-o", "yaml")
    run("job", "history", "daily", "--diff")
    run("job", "preview", "daily", "--from", "2030-03-30", "-n", "3", "--json")
    run("job", "rollback", "daily", "--reason", "worse", "--json")
    run("job", "trigger", "orphan", "--reason", "now", "--json")
    run("explain", "orphan")
    run("job", "delete", "orphan", "--reason", "not needed", "--json")
    run("job", "show", "orphan", "--json")
    token = run("lease", "get", "story/semaphore", "--json")["lease"]["holders"][0]["token"]
    command("lease", "release", "story/semaphore", "--token", str(token), "--reason", "story")
    run("lease", "get", "story/semaphore", "--json")
    run("lease", "get", "ends with a slash/", "--json")
    run("lock", "story/lock", "--", "sh", "-c", 'test "$TENURE_FENCING_TOKEN" -gt 0 && exit 7')
    run("dedup", "resolve", "story/unknown", "--as", "completed", "--attempt", "1", "--result", "x", "--reason", "saw")
    run("dedup", "get", "story/unknown", "--json")
    run("pause", "daily", "--reason", "story", "--json")
    run("resume", "daily", "--reason", "story", "--json")
    run("watch", "--from", "1", "--count", "3", "--json")
    run("status")
    run("health")
    run("status", "--json")
    run("cluster", "snapshot", "--json")
    run("cluster", "digest", "--json")
    return said


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    os.environ |= {"TENURE_ADDRESS": sys.argv[2], "TENURE_ACTOR": "on-call", "COLUMNS": "200"}
    if sys.argv[1] == "client":
        asyncio.run(client(sys.argv[2]))
    else:
        print(json.dumps(commands() if sys.argv[1] == "commands" else look()))
