"""Views name the authenticated author of a change, through the CLI and a real sidecar."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from sidecar.cli.app import run
from sidecar.core.kernel.identity import describe_author
from sidecar.core.kernel.levels import LEVEL
from sidecar.text import display
from tests.support import sidecars
from tests.support.waiting import wait_until


@pytest.mark.parametrize("describe", [display.author, describe_author])
def test_user_supplied_name_is_always_quoted(describe):
    assert describe("token op", "ann") == 'token op as "ann"'
    assert describe("token op", "token op") == describe("token op", "") == "token op"
    assert describe("", "token op") == '"token op"'
    assert describe("token bot", 'x"\ntoken op as "ann') == r'token bot as "x\"\ntoken op as \"ann"'


@pytest.mark.process
def test_views_show_real_identity_despite_claimed_name(tmp_path, capsys, monkeypatch):
    node = sidecars.one(tmp_path)
    monkeypatch.setenv("TENURE_ADDRESS", node.address)
    monkeypatch.setenv("COLUMNS", "300")

    def tenure(line, token="", status=0):
        monkeypatch.setenv("TENURE_TOKEN", token)
        actual = run(["--timeout", "60s", *shlex.split(line)])
        printed = capsys.readouterr()
        assert status in (None, actual), printed
        return printed.out + (printed.err if status else "")

    def agent(line):
        return tenure(f"{line} --actor 'ann (token op)' --reason test", bot)

    shown = 'token bot as "ann (token op)"'
    jobs = tmp_path / "jobs.yaml"
    job = {"name": "mail", "owner": "ops", "runbook_url": "https://example.com/mail", "schedule": "manual"}
    jobs.write_text(json.dumps({"jobs": [job]}))
    node.start()
    try:
        wait_until(lambda: f'"level": {LEVEL}' in tenure("status --json", status=None), sidecars.START_S)
        bot = tenure("auth token create bot --role agent --reason test").strip()
        op = tenure("auth token create op --role operator --reason test").strip()

        agent(f"job apply -f {jobs}")
        for view in ("job show mail", "job history mail", "job history mail --diff", "status --all -o wide"):
            assert shown in tenure(view, status=None), view
        [revision] = json.loads(tenure("job history mail --json"))
        assert (revision["actor"], revision["identity"]) == ("ann (token op)", "token bot")
        assert f"actor={shown}" in tenure("watch --from 1 --prefix mail --count 1")

        agent("job trigger mail")
        assert f"Triggered by {shown}" in tenure("explain mail")

        agent("pause mail")
        assert shown in tenure("switch ls")
        assert f"paused by {shown}" in tenure("explain mail")
        [switch] = json.loads(tenure("switch ls --json"))
        agent("resume mail")
        assert tenure(f"switch show {switch['switch_id']}").count(f"by {shown}") == 2

        tenure("limit hold api --for 1h --actor ann --reason outage", op)
        agent("limit hold api --for 5h")
        assert re.search(
            rf'by token op as "ann": "outage"; for [45].* by {re.escape(shown)}: "test"', tenure("limit ls")
        )
        assert re.search("backing off for [45].* h.*a longer hold", agent("limit hold api --for 1s"))
        tenure("limit hold api --for 0 --reason over", op)
        agent("limit hold api --for 1h")
        assert "outage" not in tenure("limit ls")

        tenure("limit hold api --for 30m --actor ann --reason shorter", op)
        assert 'by token op as "ann": "shorter"; for ' in tenure("limit ls")
        tenure("limit hold other --for 1ms --reason brief", op)
        agent("limit hold other --for 1h")
        wait_until(lambda: "brief" not in tenure("limit ls"))
    finally:
        node.kill()
