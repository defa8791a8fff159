"""Switches and queued work: what the commands report is true, and the commands that they print work."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import agent
from tests.cli.console import Console
from tests.support import sidecars
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process


def queue(console: Console, *payloads: str) -> None:
    console.apply("invoice")
    for payload in payloads:
        console.tenure(f"job trigger invoice --payload {payload} --reason order")


def work_off(console: Console, count: int) -> list[bytes]:
    """Complete ``count`` runs, check that the job has no other occurrences, and return the payloads."""

    async def work() -> bytes:
        async with agent(console.address, tenant=console.tenant) as worker:
            run = await worker.claim("invoice")
            await worker.complete(run)
            return run.payload

    payloads = [asyncio.run(work()) for _ in range(count)]
    assert console.states("invoice") == ["succeeded"] * count
    return payloads


@pytest.mark.parametrize("command", ["pause", "drain"])
def test_triggers_stay_queued_with_their_payloads(console: Console, command: str) -> None:
    queue(console, "a", "b", "c")
    stopped = console.tenure(f"{command} invoice")
    assert "3 occurrences stay queued until the switch ends" in stopped.text
    assert console.states("invoice") == ["pending"] * 3
    resumed = console.paste(stopped.command("resume"))
    assert "3 queued occurrences continue" in resumed.text
    assert not resumed.commands and "backfill" not in resumed.text
    assert work_off(console, 3) == [b"a", b"b", b"c"]


def test_kill_counts_cancelled_occurrences_and_advises_retry(console: Console) -> None:
    queue(console, "a", "b")
    assert "2 waiting occurrences would be cancelled" in console.tenure("kill invoice --dry-run").text
    killed = console.tenure("kill invoice")
    assert "2 waiting occurrences were cancelled" in killed.text
    resumed = console.paste(killed.command("resume"))
    assert "the kill cancelled 2 waiting occurrences" in resumed.text
    assert resumed.command("job retry") == killed.command("job retry")
    console.paste(f"{resumed.command('job retry')} --yes")
    assert work_off(console, 2) == [b"a", b"b"]


def test_resume_suggests_command_to_retry_skipped_occurrences(console: Console) -> None:
    console.apply("poll", schedule={"every": "1s"})
    wait_until(lambda: console.states("poll"), 60)
    assert "skipped" in console.tenure("pause poll").text
    resumed = console.tenure("resume poll --reason fixed")
    preview = console.paste(f"{resumed.command('job retry')} --dry-run --json")
    assert any(each["occurrence"]["reason"].startswith("paused") for each in preview.json()["retried"])
    console.tenure("job delete poll --reason done")


def test_resuming_job_reports_that_tenant_pause_still_applies(console: Console) -> None:
    queue(console, "a")
    console.tenure("pause invoice")
    assert "1 occurrence stays queued" in console.tenure("pause").text
    resumed = console.tenure("resume invoice --reason fixed")
    assert "1 occurrence stays queued under another switch" in resumed.text and "continue" not in resumed.text
    assert f"pause of tenant {console.tenant}" in console.paste(resumed.command("switch show")).text


STOPS = [f"{mode} --fleet{expiry}" for mode in ("pause", "drain", "kill") for expiry in (" --for 1h", "")]


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Return a backup for each command in STOPS. A trigger was queued when the command stopped the fleet."""
    folder = tmp_path_factory.mktemp("o")
    old = sidecars.one(folder)
    files = {stop: folder / f"{number}.backup" for number, stop in enumerate(STOPS)}
    old.start()
    try:
        asyncio.run(old.ready())
        console = Console(old.address, "default", folder)
        wait_until(lambda: console.tenure("status --json").json()["feature_level"]["level"] == LEVEL, sidecars.START_S)
        queue(console, "order-7")
        for stop, file in files.items():
            console.tenure(stop)
            console.tenure(f"backup save {file}")
            resumed = console.tenure("resume --fleet --reason saved")
            if stop.startswith("kill"):
                console.paste(f"{resumed.command('job retry')} --yes")
    finally:
        old.kill()
    return files


@pytest.mark.parametrize("stop", STOPS)
def test_a_restored_cluster_stays_stopped_and_keeps_its_queue(
    backups: dict[str, Path], tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, stop: str
) -> None:
    new = sidecars.one(tmp_path_factory.mktemp("n"), cluster_id="c2")
    file = backups[stop]
    killed = stop.startswith("kill")
    console = Console(new.address, "default", tmp_path)
    address = f"--address {new.address}"
    try:
        names = ("node_id", "cluster_id", "peers", "data_dir", "socket")
        flags = " ".join(f"--{name.replace('_', '-')} {new.settings[name]}" for name in names)
        restored = console.paste(f"tenure backup restore {file} {flags} --insecure")
        new.start()
        asyncio.run(new.ready())
        (switch,) = console.paste(f"tenure switch ls --json {address}").json()
        assert (switch["mode_text"], switch["remaining_ms"]) == ("kill" if killed else "pause", 0)

        if not killed:
            assert "Held for review: 1 occurrence." in restored.text and "and leaders are paused" in restored.text
            (held,) = console.paste(f"{restored.command('job held')} --json {address}").json()
            assert (held["job"], held["reason"]) == ("invoice", "restored")
            console.paste(f"{restored.command('job retry')} --yes {address}")
            resumed = console.paste(f"{restored.command('resume')} {address}")
            assert "1 queued occurrence continues" in resumed.text
        else:  # the kill cancelled the trigger before the backup, so nothing is held
            assert "It stays killed" in restored.text and "No occurrences are held for review" in restored.text
            resumed = console.paste(f"{restored.command('resume')} {address}")
            console.paste(f"{resumed.command('job retry')} --yes")
        assert work_off(console, 1) == [b"order-7"]
    finally:
        new.kill()
