"""``tenure status --all -o wide`` prints one entry for each cause, and its commands work when pasted."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from tests.cli.shell import Shell
from tests.services.cluster import running_cluster
from tests.services.overview.outage import fail_jobs, fail_triggers_then_succeed, hold, overview_with, provider_errors
from tests.services.work import apply, definition, get_job


@pytest.mark.process
async def test_suggested_retry_command_affects_only_its_failure_group(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        outage = provider_errors(30, "it's [a] digest-")
        mixed = {"mail-ann": "no route", "mail-bob": "no route", "mail-eve": "no template"}
        await fail_jobs(cluster, outage | mixed)
        await overview_with(cluster, failed=33)
        shell = Shell(cluster[0].address, "default")
        status = await asyncio.to_thread(
            shell.paste, f"tenure status --all -o wide --address {shell.address}", status=1
        )
        assert status.text.count("FAILING") == 3 and "FAILING   30 occurrences of 30 jobs" in status.text
        group, preview, single = re.findall(r"tenure job retry .*", status.text)
        assert "--dry-run" in preview
        for command in (group.replace("--dry-run", "--yes --reason fixed"), preview, single):
            await asyncio.to_thread(shell.paste, command)
        queued = [name for name in outage | mixed if (await get_job(cluster.stubs(), name, "other")).pending]
        assert queued == [*outage, "mail-eve"]


@pytest.mark.process
async def test_failed_triggers_stay_listed_after_a_success(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await fail_triggers_then_succeed(cluster, "orders", [b"one", b"two", b"three"])
        await overview_with(cluster, failed=1)
        shell = Shell(cluster[0].address, "default")
        status = await asyncio.to_thread(
            shell.paste, f"tenure status --all -o wide --address {shell.address}", status=1
        )
        assert "3 triggers with payloads did not succeed" in status.text
        [repair] = re.findall(r"tenure job retry .*", status.text)
        await asyncio.to_thread(shell.paste, repair.replace("--dry-run", "--yes --reason fixed"))
        assert (await get_job(cluster.stubs(), "orders", "other")).pending == 3


@pytest.mark.process
async def test_commands_suggested_for_blocked_jobs_work(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await fail_jobs(cluster, provider_errors(2), pause_after_failures=1)
        await apply(cluster.stubs(), definition("typo", budget="lab"), actor="ann")
        shell = Shell(cluster[0].address, "other")
        await asyncio.to_thread(shell.tenure, "job retry 'digest-*' --yes --reason test")
        await overview_with(cluster, automatic_pause=2, budget_missing=1)
        status = await asyncio.to_thread(
            shell.paste, f"tenure status --all -o wide --address {shell.address}", status=1
        )
        assert status.text.count("BLOCKED") == 2
        resume, show = re.findall(r"tenure (?:resume|job show) .*", status.text)
        assert "digest-0001" in (await asyncio.to_thread(shell.paste, resume)).text
        assert "there is no budget lab" in (await asyncio.to_thread(shell.paste, show)).text


@pytest.mark.process
async def test_plain_status_counts_and_leads_to_each_doubt(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        await fail_triggers_then_succeed(cluster, "orders", [b"one"])
        for function in ("send", "send", "", ""):
            await hold(cluster, "orders", function)
        shell = Shell(cluster[0].address, "default")
        plain = await asyncio.to_thread(shell.paste, f"tenure status -o wide --address {shell.address}")
        assert "ATTENTION 4 occurrences held for review\nATTENTION 1 occurrence failed\n" in plain.text
        [command] = re.findall(r"tenure status --all -o wide.*", plain.text)
        status = await asyncio.to_thread(shell.paste, command, status=1)
        assert "FAILING   1 occurrence of" in status.text
        named, unnamed = re.findall(r"tenure dedup resolve .*", status.text)
        assert "send" in (await asyncio.to_thread(shell.paste, named)).text
        assert "send" not in (await asyncio.to_thread(shell.paste, unnamed)).text
