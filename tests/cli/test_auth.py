"""Dashboard links and cascading revocation, through the CLI and a real sidecar."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from sidecar.cli.app import run
from sidecar.core.kernel.levels import LEVEL
from tests.support import sidecars
from tests.support.waiting import wait_until


@pytest.mark.process
def test_revoke_lists_surviving_tokens_and_how_to_revoke_them(tmp_path, capsys, monkeypatch):
    node = sidecars.one(tmp_path)
    monkeypatch.setenv("TENURE_ADDRESS", node.address)

    def tenure(line, token="", status=0):
        monkeypatch.setenv("TENURE_TOKEN", token)
        actual = run(["--timeout", "60s", *shlex.split(line)])
        printed = capsys.readouterr()
        assert status in (None, actual), printed
        return printed

    def create(name, token=""):
        return tenure(f"auth token create {name} --role operator --reason test", token).out.strip()

    node.start()
    try:
        wait_until(lambda: f'"level": {LEVEL}' in tenure("status --json", status=None).out, sidecars.START_S)
        child = create("child", create("ci"))
        link = tenure("dashboard --at http://127.0.0.1:1", child).out.strip().partition("#token=")[2]
        assert "dashboard link" in tenure("auth token create x --role viewer --reason test", link, status=1).err
        assert "dashboard link" in tenure("auth can-i CreateToken default/job", link, status=1).err
        ids = {each["name"]: each["id"] for each in json.loads(tenure("auth token ls --json").out)}
        listed = tenure("auth token ls").out
        assert f"token ci ({ids['ci']})" in listed
        assert re.search(r"\d\d:\d\d:\d\d$", listed.rstrip()), "a short-lived token needs the time of its expiry"
        too_long = tenure("auth token create x --role viewer --for 900d --reason test", status=2).err
        assert "--for is 900d; allowed: 1s to 366d" in too_long
        assert "000" not in too_long

        notice = tenure("auth token revoke ci --reason 'it has leaked'").err
        assert "still valid: child (tenant default), page-" in notice
        create("unrelated", create("ci"))
        assert "also revoked: child" in tenure(notice.partition("to revoke them: tenure ")[2]).out
        assert [each["name"] for each in json.loads(tenure("auth token ls --json").out)] == ["ci", "unrelated"]
        assert "not valid" in tenure("auth whoami", link, status=None).err
    finally:
        node.kill()
