"""Tests of the status for stuck and lost voters, slow disks and wrong clocks."""

import json
import re
import signal
from unittest.mock import AsyncMock

import pytest
from tenure.v1 import overview_pb2

from sidecar.cli.app import run
from sidecar.cli.terminal import calls
from sidecar.services.overview.attention import list_attention
from sidecar.text.frozen.api import DRAINING
from tests.support.bad_hosts import Hosts

UP = {"connected": True}
STUCK = UP | {"not_ready_reason": "its disk hangs", "cannot_vote": True}


@pytest.mark.parametrize("form", [[], ["-o", "wide"]])
@pytest.mark.parametrize(
    ("peers", "ready", "status", "said", "unsaid"),
    [
        ((UP, STUCK, UP), True, 1, "continues while a majority is up (now 2 of 3)", "stops"),
        ((STUCK, {}, UP), True, 1, "stops without a majority (now 1 of 3)", "continues"),
        ((UP, {}, UP), False, 1, "needs a majority", "continues"),
        ((UP, {"heard_wall_ms": 40_000}, UP), True, 0, "n3 is unreachable", "stops"),
        ((UP, UP | {"not_ready_reason": "catching up"}, UP), True, 0, "n3 is not ready", "majority"),
        ((UP, UP, {}), True, 0, "n4 is unreachable", "majority"),
        ((UP, {"unreachable_reason": "the DNS lookup failed"}, UP), True, 1, "n1: the DNS lookup failed", "machine"),
    ],
)
def test_only_working_voters_count(monkeypatch, capsys, tmp_path, form, peers, ready, status, said, unsaid):
    nodes = {f"n{at}": each for at, each in enumerate((UP, *peers), 1)}
    now = overview_pb2.GetOverviewResponse(
        status={"node_id": "n1", "ready": ready, "members": [{"node_id": n, "voter": n != "n4"} for n in nodes]},
        wall_ms=60_000,
        attention=[{"kind": "ATTENTION_KIND_NODES", "names": [name for name in nodes if nodes[name] != UP]}],
        nodes=[{"node_id": name, **each} for name, each in nodes.items()],
    )
    monkeypatch.setattr(calls, "send", AsyncMock(return_value=now))
    assert run(["status", "--all", *form, "--address", f"unix:{tmp_path}/s"]) == status
    text = capsys.readouterr().out
    assert said in text and unsaid not in text


@pytest.mark.parametrize("form", [[], ["-o", "wide"]])
@pytest.mark.parametrize(("survivors", "missing"), [(["n1"], ["n2", "n3"]), (["n1", "n2"], ["n3", "n4", "n5"])])
def test_lost_majority_points_at_the_missing_nodes(monkeypatch, capsys, tmp_path, form, survivors, missing):
    now = overview_pb2.GetOverviewResponse(
        status={"node_id": "n1", "not_ready_reason": "no leader is known"},
        nodes=[{"node_id": name, "not_ready_reason": "no leader is known", **UP} for name in survivors]
        + [{"node_id": name} for name in missing],
    )
    monkeypatch.setattr(calls, "send", AsyncMock(return_value=now))
    assert run(["status", "--all", *form, "--address", f"unix:{tmp_path}/s"]) == 1
    text = capsys.readouterr().out
    assert re.findall(r"Node (n\d)", text)[: len(missing)] == missing
    assert "cannot tell whether the others are down or it is partitioned" in text
    assert form or f"{len(now.nodes)} problems need attention. That includes n1." in text
    # The others may be a majority, and still work.
    assert "work stops" not in text and "repair it" not in text


def test_draining_voter_needs_no_attention(monkeypatch, capsys, tmp_path):
    nodes = [{"node_id": "n1", **UP}, {"node_id": "n2", "not_ready_reason": DRAINING, **UP}]
    now = overview_pb2.GetOverviewResponse(status={"node_id": "n1", "ready": True}, nodes=nodes)
    assert not list_attention([], 0, now.nodes, [], 0, [], {}, 0)
    monkeypatch.setattr(calls, "send", AsyncMock(return_value=now))
    assert run(["status", "--all", "--address", f"unix:{tmp_path}/s"]) == 0
    assert "Nothing needs attention" in capsys.readouterr().out


@pytest.fixture
def hosts(tmp_path, capsys):
    with Hosts(tmp_path, capsys).running() as hosts:
        yield hosts


@pytest.mark.process
@pytest.mark.parametrize(("sick", "other"), [("n1", "n2"), ("n2", "n1")])
def test_hung_disk_is_named_everywhere(hosts, tmp_path, sick, other):
    (tmp_path / f"{sick}.hung").touch()
    hosts.write()
    for node in (other, "n3"):
        assert f"Node {sick} is not ready: a disk write" in hosts.wait_for(node, "majority is up (now 2 of 3)")
        assert hosts.cli(node, "status --all") == 1
        hosts.cli(node, "cluster members")
        assert f"{sick} is not ready: a disk write" in hosts.text
    assert "Node " not in hosts.wait_for(sick, f"{sick} is NOT READY: a disk write")
    assert sum("write has not finished" in line for line in hosts.nodes[sick].lines()) == 1

    hosts.nodes["n3"].signal(signal.SIGSTOP)
    for node in (other, sick):
        assert "continues" not in hosts.wait_for(node, "work stops without a majority (now 1 of 3)")

    hosts.nodes["n3"].signal(signal.SIGCONT)
    (tmp_path / f"{sick}.hung").unlink()
    for node in hosts.nodes:
        hosts.wait_for(node, f"{node} is ready")


@pytest.mark.process
def test_wrong_clock_of_the_leader_is_named_once(hosts, tmp_path):
    (tmp_path / "n1.ahead").touch()
    for node in hosts.nodes:
        assert hosts.wait_for(node, "the clock of n1 is").count("the clock") == 1


@pytest.mark.process
def test_slow_disks_are_only_warnings(hosts, tmp_path):
    for node in hosts.nodes:
        (tmp_path / f"{node}.slow").touch()
    for node in hosts.nodes:
        hosts.wait_for("n2", f"the disk of {node} takes", hosts.write)
    text = hosts.wait_for("n2", "is ready, but there are warnings")
    assert text.replace("WARNING anyone who can reach", "").count("WARNING") == 3  # These nodes have open sockets.
    hosts.cli("n2", "status --all --json")
    assert all("the disk of" in node["warnings"][0] for node in json.loads(hosts.text)["nodes"])
