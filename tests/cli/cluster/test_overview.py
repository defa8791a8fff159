"""The output of ``tenure status --all`` about nodes, agents and recent changes."""

from unittest.mock import AsyncMock

from tenure.v1 import overview_pb2

from sidecar.cli.app import run
from sidecar.cli.terminal import calls


def test_lost_node_has_a_next_action_and_keys_are_counted(monkeypatch, capsys, tmp_path):
    now = overview_pb2.GetOverviewResponse(
        status={"ready": True},
        attention=[{"kind": "ATTENTION_KIND_NODES", "names": ["n3"]}],
        nodes=[{"node_id": "n1", "connected": True}, {"node_id": "n2", "connected": True}, {"node_id": "n3"}],
        changes=[{"call": "ResolveRecord", "tenant": "shop", "objects": [letter * 120 for letter in "abcd"]}],
        lost=[{"tenant": "shop", "silent": True}],
    )
    monkeypatch.setattr(calls, "send", AsyncMock(return_value=now))
    assert run(["status", "--all", "-o", "wide", "--address", f"unix:{tmp_path}/s"]) == 0
    text = capsys.readouterr().out
    assert text.count("NODE") == 1
    for words in ("n3 is unreachable", "action  Check its machine", "4 calls of shop", "stopped responding"):
        assert words in text
    assert max(map(len, text.splitlines())) <= 120
