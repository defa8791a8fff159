"""The commands that show, stop and resume a leader."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure

from tests.cli.console import Console
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process


def connect(console: Console) -> tenure.SyncClient:
    return tenure.connect_sync(console.address, tenant=console.tenant, agent="inbox", host="web-1", ttl_ms=60_000)


def test_commands_name_the_leader_and_standby(console: Console) -> None:
    with ThreadPoolExecutor() as pool, connect(console) as leader, connect(console) as standby:
        lease = leader.acquire("poller")
        waiting = pool.submit(standby.acquire, "poller", wait=60)
        wait_until(lambda: leader.get_lease("poller").waiter_count)
        for command in ("lease get poller", "explain poller"):
            text = console.tenure(command).text
            assert f"holder   {leader.session_id} (inbox on web-1, pid {os.getpid()})" in text
            assert f"waiter   1. {standby.session_id} (inbox on web-1, pid {os.getpid()})" in text
        summary = f"poller: held by {leader.session_id} (inbox on web-1, pid {os.getpid()}); 1 waiting"
        wait_until(lambda: summary in console.tenure("status -o wide").text)
        assert {"web-1", str(os.getpid())} <= set(console.tenure("lease ls").text.split())
        assert "tenure lease get poller" in console.tenure("job show poller", status=1).text
        for command in ("kill", "kill --dry-run", "pause", "drain", "explain"):
            text = console.tenure(f"{command} poler", status=1).text
            assert "no job or leader poler" in text
            assert "did you mean poller?" in text
            assert "tenure lease ls" in console.tenure(f"{command} unlike", status=1).text
        preview = console.tenure("kill poller --dry-run").text
        assert "1 lease would be killed" in preview
        assert "job" not in preview
        assert not console.switches()
        lease.release()
        waiting.result()


def test_own_labels_take_precedence_over_the_pid(console: Console) -> None:
    def show_pid(labels: dict[str, str]) -> object:
        with tenure.connect_sync(console.address, tenant=console.tenant, labels=labels) as client, client.lease("a"):
            return console.tenure("lease get a --json").json()["lease"]["holders"][0]["pid"]

    assert show_pid({"zone": "a"}) == os.getpid()
    assert show_pid({"pid": "project-7"}) == 0
    assert show_pid({"pid": "9" * 20}) == 0
    assert show_pid(dict.fromkeys("abcdefghijklmnop", "full")) == 0


def test_killed_leader_stays_visible_until_resume(console: Console) -> None:
    with connect(console) as client:
        other = client.acquire("other")
        with pytest.raises(tenure.LeaseLost), client.lease("poller") as lease:
            assert "may still be running" in console.tenure("kill poller --wait-max 100ms", status=3).text
            assert "stopping" in console.tenure("lease ls").text
            wait_until(lambda: not lease.valid)
        assert "nobody leads now" in console.tenure("kill poller --reason floods").text
        assert "1 lease would be resumed" in console.tenure("resume poller --dry-run").text
        assert other.valid
        with pytest.raises(tenure.SwitchedOff):
            client.acquire("poller")
        assert "killed by switch" in console.tenure("lease ls").text
        wait_until(lambda: "poller: killed by switch" in console.tenure("status -o wide").text)
        text = console.tenure("explain poller").text
        assert "floods" in text
        assert f"lease {console.tenant}/poller is resumed" in console.paste(text.partition("to end it: ")[2]).text
        assert client.acquire("poller").token > lease.token


def test_leader_can_be_stopped_between_terms(console: Console) -> None:
    with connect(console) as client:
        client.acquire("poller").release()
    text = console.tenure("pause poller").text
    assert "no standby takes over" in text and "a plain lease is still granted" in text
    with connect(console) as client:
        assert client.acquire("poller").release()
    console.tenure("kill poller")
    assert console.switches() == {"poller": "kill"}


def test_wide_switch_does_not_hide_a_typo(console: Console) -> None:
    console.tenure("pause")
    assert "JOB_NOT_FOUND" in console.tenure("explain nothing", status=1).text


def test_killed_job_spares_its_namesake_lease(console: Console) -> None:
    console.apply("report")
    with connect(console) as client:
        lease = client.acquire("report")
        assert f"job {console.tenant}/report is killed" in console.tenure("kill report").text
        assert "active" in console.tenure("lease ls").text
        assert lease.release()
        client.acquire("report")
