"""A family of elections is one line and one problem, and a limit that turns a campaign away is a problem too."""

import asyncio
import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from tenure.v1 import election_pb2, session_pb2

from sidecar.core.coordination import elections
from sidecar.services.overview import nodes
from tests.cli.cluster.scenes import paste
from tests.cli.cluster.scenes import scene as scene
from tests.cli.cluster.test_warnings import do
from tests.services.api import DEADLINE_S, acquire, release
from tests.services.overview.sickness import depart, fail_terms, lead_family, start_replica
from tests.support.sidecars import ROOT
from tests.support.waiting import eventually


async def run_in_shell(command, folder):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    shell = await asyncio.create_subprocess_shell(
        command, stdout=asyncio.subprocess.PIPE, cwd=folder, env=os.environ | {"PATH": path}
    )
    text, _ = await shell.communicate()
    assert shell.returncode == 0
    return text.decode()


async def test_healthy_family_is_one_line(scene):
    await lead_family(scene.cluster, (5, 4, 3))
    await lead_family(scene.cluster, (2,), "shop:")
    _, *lines = (await do("status")).splitlines()
    assert lines == [
        "connector:* has 12 elections on 3 replicas, 3 to 5 each.",
        "shop:c000 is led by inbox on web-1 (pid 4711).",
        "shop:c001 is led by inbox on web-1 (pid 4711).",
    ]
    wide = await do("status --all -o wide")
    assert wide.count("connector:") == 1 and "default/connector:*: 12 elections on 3 replicas" in wide

    await do("pause connector:c000 --reason test")
    wide = await do("status --all -o wide")
    assert "default/connector:c000: paused" in wide and "default/connector:*: 12 elections" in wide


async def test_one_troubled_member_keeps_its_own_problem(scene):
    await lead_family(scene.cluster, (12,))
    await fail_terms(scene.cluster, "connector:ann", "token revoked")
    text = await do("status")
    assert "1 problem needs" in text and "In election connector:ann, 3 recent" in text and "(token revoked)" in text


async def test_many_troubled_members_are_one_problem(scene):
    _, gone = await lead_family(scene.cluster, (3, 60))
    await depart(scene.cluster, gone, scene.patch)
    stubs, session = await start_replica(scene.cluster)
    await fail_terms(scene.cluster, "connector:zoe", "token revoked", owner="sync")
    await acquire(stubs, session, "connector:zoe", election={"owner": "sync"})
    result = await paste("tenure status --all")
    assert result.status == 1 and result.text.startswith("1 problem needs") and "more" not in result.text
    assert "connector:* has 64 elections: 1 failing, 60 without a leader. In connector:zoe, for example," in result.text
    now = (await paste("tenure status --all --json")).json()
    assert [(each["count"], each["names"]) for each in now["attention"]] == [(61, ["default/connector:*"])]
    assert [each["state"] for each in now["problems"][0]["parts"]] == ["failing", *["no leader"] * 4]


@pytest.mark.process
@pytest.mark.parametrize("prefix", ["connector:", "-it's $HOME:"])
async def test_printed_command_lists_the_affected(scene, tmp_path, prefix):
    _, gone = await lead_family(scene.cluster, (10, 2), prefix)
    await depart(scene.cluster, gone, scene.patch)
    (command,) = re.findall(r"^ +(tenure .*)", await do("status"), re.MULTILINE)
    rows = (await run_in_shell(command, tmp_path)).splitlines()
    assert [shlex.split(row)[0] for row in rows] == [f"{prefix}c010", f"{prefix}c011"]


@pytest.mark.process
async def test_runbook_retires_departed_customers(scene, tmp_path):
    _, gone = await lead_family(scene.cluster, (10, 2))
    await depart(scene.cluster, gone, scene.patch)
    runbook = (ROOT / "docs/operate/runbook-jobs.md").read_text()
    for command in re.findall(r"test_families.py -->\n```sh\n(.*)", runbook):
        await run_in_shell(command, tmp_path)
    assert "connector:* has 10 elections on 1 replica." in await do("status")


async def test_stalls_of_a_standby_are_one_problem(scene):
    await lead_family(scene.cluster, (12,))
    stubs, standby = await start_replica(scene.cluster, "web-2")
    cause = election_pb2.STALL_CAUSE_BLOCKED_LOOP
    stalls = [election_pb2.Stall(cause=cause, lease=f"connector:c{number:03}") for number in range(12)]
    request = session_pb2.ReportStallsRequest(tenant="default", session_id=standby, stalls=stalls)
    await stubs.session.ReportStalls(request, timeout=DEADLINE_S)
    text = await do("status")
    assert text.startswith("1 problem needs") and "at least 11 other elections of that family" in text


async def test_full_elections_warn_until_a_campaign_is_turned_away(scene):
    scene.patch.setattr(elections, "ELECTIONS_PER_TENANT_MAX", 5)
    stubs, session = await start_replica(scene.cluster)
    await asyncio.gather(*(acquire(stubs, session, f"c:{number}", election={}) for number in range(5)))
    await acquire(stubs, session, "plain")
    text = await do("status")
    assert "problem" not in text and "retire unused elections" in text

    await acquire(stubs, session, "c:ann", election={})
    text = await do("status")
    assert text.startswith("1 problem needs") and "WARNING   tenant" not in text
    assert "limit of 5 elections, so further leaders, such as c:ann," in text


@pytest.mark.parametrize(("limit", "scope"), [("ELECTIONS_PER_TENANT_MAX", "Tenant"), ("ELECTIONS_MAX", "The cluster")])
async def test_turned_away_campaign_is_a_problem_while_it_runs(scene, limit, scope):
    scene.patch.setattr(elections, limit, 2)
    await lead_family(scene.cluster, (2,))
    stubs, session = await start_replica(scene.cluster)
    grant = await acquire(stubs, session, "late", election={})
    with scene.patch.context() as patch:
        patch.setattr(nodes, "NO_LEADER_MS", 0)
        text = await do("status")
        assert text.startswith(f"1 problem needs attention.\n\n{scope}") and "tenure lease retire" in text
        await do(re.findall(r"^ +tenure (.*)", text, re.MULTILINE)[0])
        await release(stubs, session, "late", grant.token)
        await eventually(lambda: has_problem(False))
    assert await has_problem(True)  # A leader whose term has failed is backing off, and holds nothing.


async def has_problem(expected):
    return ("problem" in await do("status")) == expected
