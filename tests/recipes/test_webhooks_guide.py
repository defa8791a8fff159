"""The route of docs/guide/webhooks.md works with the real FastAPI and a real sidecar."""

from tenure import connect_sync, testing

from tests.docs.page import block
from tests.recipes.test_python_guide import load
from tests.support.waiting import wait_until


def test_route_accepts_each_event_once_and_in_order(monkeypatch, tmp_path, capsys):
    from fastapi.testclient import TestClient

    monkeypatch.chdir(tmp_path)
    imports = "import logging\nfrom fastapi import FastAPI, Response\n"
    source = "\n".join((imports, block("guide/webhooks.md", "def support"), block("guide/webhooks.md", "def receive")))
    events = [{"id": f"e{number}", "ticket": 7, "text": str(number)} for number in range(5)]
    with testing.sidecar() as sidecar:
        monkeypatch.setenv("TENURE_ADDRESS", sidecar.address)
        with connect_sync() as client, TestClient(load("support", source, monkeypatch).app) as web:

            def post(event):
                return web.post("/events", json=event).status_code

            wait_until(lambda: post(events[0]) == 202)
            pause = client.set_switch("pause", "maintenance", job="support")
            assert {post(event) for event in (*events, *events, {**events[1], "text": "changed"})} == {202}
            client.clear_switch(pause.switch_id, "done")
            wait_until(lambda: [each.state for each in client.occurrences("support")] == ["succeeded"] * 5)
            client.set_switch("kill", "test", job="support")
            assert post({**events[0], "id": "new"}) == 503
    emails = [line[-1] for line in capsys.readouterr().out.splitlines() if line.startswith("email")]
    assert emails == list("01234")
