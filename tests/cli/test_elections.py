"""The commands name each sickness with its replica and cause, and their actions work when pasted."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tenure.v1 import lease_pb2

from sidecar.core.coordination import election_health, elections
from tests.cli.console import Console
from tests.services.api import DEADLINE_S, acquire, get_lease, release
from tests.services.cluster import Cluster, running_cluster
from tests.services.overview.sickness import (
    RUNBOOK,
    abandon,
    fail_on_one_replica,
    fail_terms,
    report_stall,
    stalled_leader,
    start_replica,
)
from tests.services.work import apply, definition
from tests.support.waiting import eventually


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with running_cluster(tmp_path) as running:
        yield running


async def tenure(cluster: Cluster, arguments: str, status: int = 0) -> str:
    console = Console(cluster[0].address, "default", Path())
    return (await asyncio.to_thread(console.tenure, arguments, status=status)).text


async def paste(cluster: Cluster, text: str, label: str) -> str:
    """Run the only command that an entry of ``text`` has under ``label``."""
    [command] = re.findall(rf"^ +{label} +(tenure .*)", text, re.M)
    return (await asyncio.to_thread(Console(cluster[0].address, "default", Path()).paste, command)).text


@pytest.mark.gate
@pytest.mark.parametrize(("owner", "status"), [("", 0), ("mail", 1)])
async def test_only_owned_election_changes_exit_status(cluster: Cluster, owner: str, status: int) -> None:
    await fail_terms(cluster, "poller", "KeyError: \x1b[2J'inbox'", owner)
    await tenure(cluster, "status --all --json", status)
    for text in (await tenure(cluster, "status -o wide"), await tenure(cluster, "status --all -o wide", status)):
        assert "FAILING   In election poller" in text
        assert "web-1" in text and "KeyError" in text and "\x1b" not in text
    for history in (await paste(cluster, text, "next"), await tenure(cluster, "explain poller")):
        assert history.count("failed: KeyError") == 3 and RUNBOOK in history and "\x1b" not in history
    assert (await tenure(cluster, "lease ls")).split()[-2:] == ["failing", owner or "-"]


async def test_failing_election_says_when_it_recovers(cluster: Cluster) -> None:
    await fail_terms(cluster, "poller", "KeyError", "")
    text = await tenure(cluster, "lease get poller")
    assert "They keep trying" in text and "another term" not in text
    await acquire(*await start_replica(cluster), "poller")
    text = " ".join((await tenure(cluster, "status --all -o wide")).split())
    assert "1 election without a stable leader" in text and "See whether the current term lasts" in text
    assert re.search(r"another term has lasted [\d.]+ m?s so far, and the problem clears when it reaches 60.0 s", text)
    assert "(inbox on web-1, pid 4711) error KeyError" in text


async def test_pause_of_election_omits_plain_leases(cluster: Cluster) -> None:
    await fail_terms(cluster, "poller", "KeyError", "")
    text = await tenure(cluster, "pause poller")
    assert "no standby takes over" in text and "plain lease" not in text


@pytest.mark.parametrize("name", ["poller", "-ann's/$poller"])
async def test_pasted_release_replaces_stalled_leader(cluster: Cluster, name: str) -> None:
    async with stalled_leader(cluster, name, "poller.py:12") as standby:
        text = await tenure(cluster, "status --all -o wide", 1)
        assert "STALLED" in text and "web-1" in text and "poller.py:12" in text and "(pid 4711)" in text
        assert "STUCK" not in text
        await paste(cluster, text, "release")
        await standby


async def test_pasted_retirement_forgets_the_election(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await abandon(cluster, "poller", monkeypatch)
    text = await tenure(cluster, "status --all -o wide")
    assert "NO LEADER In election poller" in text and text.count("tenure lease retire") == 1
    await paste(cluster, text, "retire")
    assert not (await get_lease(cluster.stubs(), "poller")).HasField("election")


@pytest.mark.gate
@pytest.mark.parametrize("work", [{}, {"job": "digest"}, {"lease": "poller"}])
async def test_stuck_replica_gets_a_working_command(cluster: Cluster, work: dict[str, str]) -> None:
    stubs, session = await start_replica(cluster)
    await apply(stubs, definition("digest"))
    await report_stall(stubs, session, detail="digest.py:7", **work)
    text = await tenure(cluster, "status --all -o wide")
    assert "STUCK" in text and f"replica {session} (inbox on web-1, pid 4711)" in text and "digest.py:7" in text
    await paste(cluster, text, "next")


async def test_failing_replica_is_named_with_its_error(cluster: Cluster) -> None:
    await fail_on_one_replica(cluster, "disk full")
    text = await tenure(cluster, "status -o wide")
    assert "FAILING   Replica" in text and "error   disk full" in text
    assert "disk full" in await paste(cluster, text, "next")


@pytest.mark.parametrize("steps_down", [False, True])
async def test_transfer_from_running_holder_warns(cluster: Cluster, steps_down: bool) -> None:
    stubs, holder = await start_replica(cluster)
    _, other = await start_replica(cluster)
    grant = await acquire(stubs, holder, "poller", steps_down=steps_down)
    deadline = "100ms" if steps_down else "1h"
    command = f"lease transfer poller --token {grant.token} --to {other} --reason x --stop-wait {deadline}"
    assert "both may work at once" in await tenure(cluster, command)
    assert (await get_lease(stubs, "poller")).holders[0].session_id == other


async def test_crashes_that_page_nobody_are_counted(cluster: Cluster) -> None:
    stubs, session = await start_replica(cluster)
    for end in ("SESSION_EXPIRED", "RETURNED", "SESSION_EXPIRED", "NOT_STARTED", "RETURNED"):
        grant = await acquire(stubs, session, "poller", election={"owner": "mail"})
        await release(stubs, session, "poller", grant.token, end=f"TERM_END_{end}")
    text = await tenure(cluster, "lease get poller")
    assert "3 of the last 5 finished terms (2 session not renewed, 1 not started)" in text and "PROBLEM" not in text


@pytest.mark.gate
@pytest.mark.parametrize(("limit", "scope"), [("ELECTIONS_MAX", "cluster"), ("ELECTIONS_PER_TENANT_MAX", "default")])
async def test_retiring_deletes_checkpoint_and_ends_warning(cluster: Cluster, monkeypatch, limit, scope) -> None:
    monkeypatch.setattr(election_health, "NO_LEADER_MS", 0)
    monkeypatch.setattr(elections, limit, 1)
    stubs, session = await start_replica(cluster)
    token = (await acquire(stubs, session, "poller", election={})).token
    request = lease_pb2.CheckpointLeaseRequest(
        tenant="default", name="poller", session_id=session, token=token, sequence=1, state=b"secret"
    )
    await stubs.lease.CheckpointLease(request, timeout=DEADLINE_S)
    await release(stubs, session, "poller", token)
    text = await tenure(cluster, "lease get poller")
    assert "a checkpoint of 6 bytes" in text and "delete it and any checkpoint" in text and "secret" not in text
    for command in ("status", "status --all -o wide"):
        text = await tenure(cluster, command)
        assert f"{scope} has 1 of at most 1 elections" in text
    assert "deleted its checkpoint" in await paste(cluster, text, "retire")

    async def is_quiet():  # A sidecar reuses its overview for a moment.
        return "at most 1 elections" not in await tenure(cluster, "status")

    await eventually(is_quiet)
