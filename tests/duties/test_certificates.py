"""Notifications about expiring certificates: in virtual time for each format, and from three real nodes."""

from __future__ import annotations

import base64
import datetime
import json
import shlex
import threading
from contextlib import ExitStack, chdir
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from sidecar.cli.app import run
from sidecar.core import commands as c
from sidecar.core.jobs.specification import WebhookTargets
from sidecar.core.kernel.levels import OLDEST_SERVED
from sidecar.duties.certificates import CertificateDuty
from sidecar.duties.vitals import PeerReport, Vitals
from sidecar.server.cert_reload import CertReload, find_expiring
from sidecar.text.certificates import RENEW_COMMAND
from sidecar.tls.issue import write_certificates
from tests.core.job_world import WHO
from tests.support.notifying import Notifying
from tests.support.receivers import CHATS, ROUTING_KEY, PagerDuty
from tests.support.sidecars import START_S, three
from tests.support.waiting import wait_until

FORMATS = ("generic", "pagerduty", "alertmanager", *CHATS)
URL = "https://hooks.test/a"


class Cluster(Notifying):
    """The leader n1 and its peers. A node that ``expiring`` lacks sends no reports."""

    def __init__(self):
        self.peers = dict.fromkeys(("n2", "n3"))
        self.expiring = {"n1": {}, "n2": {}, "n3": {}}
        self.proposed = 0
        super().__init__(OLDEST_SERVED)

    def change_leader(self):
        super().change_leader()
        self.vitals = SimpleNamespace(reports={})
        self.certificates = CertificateDuty(self, self, self, "n1", self.vitals)

    def status(self):
        return self

    def submit(self, command, done, **_):
        self.proposed += isinstance(command, c.ReportCertificates)
        super().submit(command, done)

    def hook(self, url, tenant=""):
        self.do(c.SetWebhooks(tenant=tenant, hooks=WebhookTargets(url, "", url), **WHO))

    def count_after_a_minute(self):
        for _ in range(30):
            for node, expiring in self.expiring.items():
                self.vitals.reports[node] = PeerReport(Vitals(expiring=expiring), self.wall_ms())
            self.vitals.sent = self.vitals.reports["n1"].vitals
            self.certificates.poll()
            self.run(2)
        return len(self.delivered)


@pytest.mark.gate
@pytest.mark.parametrize("name", [each for each in FORMATS if each != "alertmanager"])
def test_each_stage_is_sent_once(name):
    cluster = Cluster()
    cluster.hook(f"{URL}#format={name}&routing_key={ROUTING_KEY}")
    assert cluster.count_after_a_minute() == 0
    cluster.expiring |= {node: {"CA": cluster.wall_ms() + 130_000} for node in ("n2", "n3")}
    assert cluster.count_after_a_minute() == 1
    cluster.change_leader()
    assert [cluster.count_after_a_minute() for _ in range(3)] == [1, 2, 2]
    cluster.expiring["n2"] = {}
    assert cluster.count_after_a_minute() == 2
    cluster.expiring["n3"] = {}
    assert cluster.count_after_a_minute() == 3 and cluster.proposed == 4
    soon, expired, renewed = (each.body.decode() for each in cluster.delivered)
    assert "the CA of n2, n3 expires at" in soon and "has expired" in expired
    assert RENEW_COMMAND in expired and RENEW_COMMAND not in renewed and not cluster.machine.open_alerts


@pytest.mark.parametrize(("silent", "count"), [("n2", 1), ("n3", 2)])
def test_only_an_affected_silent_node_keeps_the_alert_open(silent, count):
    cluster = Cluster()
    cluster.hook(URL)
    cluster.expiring["n2"] = {"certificate": 1}
    assert cluster.count_after_a_minute() == 1
    cluster.expiring["n2"] = {}
    del cluster.expiring[silent]
    cluster.change_leader()
    assert cluster.count_after_a_minute() == count
    del cluster.peers[silent]
    assert cluster.count_after_a_minute() == 2


def test_later_webhooks_are_notified_and_the_fleet_takes_precedence():
    cluster = Cluster()
    cluster.expiring["n1"] = {"certificate": 1}
    for tenant, target in (("", "j"), ("t", URL), ("u", URL), ("", f"{URL}/fleet"), ("v", f"{URL}/v")):
        cluster.hook(target, tenant)
        cluster.count_after_a_minute()
    assert [each.url for each in cluster.delivered] == [URL, f"{URL}/fleet"]


def days_ago(days):
    return datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days)


@pytest.mark.parametrize(("age", "kinds"), [(1, []), (70, ["certificate"]), (340, ["certificate", "CA"])])
def test_expiring_files_are_found(tmp_path, age, kinds):
    write_certificates(tmp_path, "c1", {"n1": ()}, now=days_ago(age))
    files = {"peer_tls_cert": tmp_path / "n1.pem", "peer_tls_ca": tmp_path / "ca.pem"}
    assert list(find_expiring([CertReload("peers", files, lambda: None)])) == kinds


@pytest.fixture
def receiver():
    bodies = {name: [] for name in FORMATS}

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            bodies[self.path[1:].partition("?")[0]].append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}", bodies
        server.shutdown()


@pytest.mark.process
def test_certificate_of_a_follower_reaches_every_format(tmp_path, receiver):
    url, bodies = receiver
    certs = tmp_path / "certs"
    write_certificates(certs, "c1", {"n3": ()}, now=days_ago(70))
    write_certificates(certs, "c1", {"n1": (), "n2": ()})
    key = tmp_path / "hooks.key"
    key.write_text(f"whsec_{base64.b64encode(bytes(32)).decode()}\n")
    nodes = three(tmp_path, tenants=",".join(FORMATS), hooks_allowed=url, hooks_key=key, bootstrap_listen_ms=0)

    def cli(line):
        return run([*line.split(), "--address", nodes["n1"].address])

    def lead(name):
        wait_until(lambda: all(each.get("readyz")[0] == 200 for each in nodes.values()), START_S)
        wait_until(
            lambda: nodes[name].get("readyz")[1]["role"] == "leader" or not cli(f"cluster transfer-leader {name}")
        )

    with ExitStack() as stack:
        for name, node in nodes.items():
            node.settings |= {"peer_tls_cert": certs / f"{name}.pem", "peer_tls_key": certs / f"{name}.key"}
            node.settings["peer_tls_ca"] = certs / "ca.pem"
            stack.callback(node.kill)
            node.start()
        lead("n1")
        for name in FORMATS:
            target = f"{url}/{name}#format={name}&routing_key={ROUTING_KEY}"
            assert cli(f"tenant hooks {name} --on-failure {target} --on-recovery {target} --reason test") == 0
        wait_until(lambda: all(bodies.values()), START_S)
        command = json.loads(bodies["generic"][0])["text"].rpartition(": ")[2]
        with chdir(certs):
            assert run(shlex.split(command)[1:]) == 0
        nodes["n3"].kill()  # A running node would take up to a minute to read the files.
        nodes["n3"].start()
        wait_until(lambda: all(len(each) > 1 for each in bodies.values()), START_S)
        wait_until(lambda: b"were renewed" in bodies["alertmanager"][-1], START_S)

    for first, *_ in bodies.values():
        assert b"the certificate of n3 expires at" in first and command.encode() in first
    assert [json.loads(each)["type"] for each in bodies["generic"]] == ["certificate.expiring", "certificate.recovered"]
    for name, read in CHATS.items():
        assert ["were renewed" in read(each)[0] for each in bodies[name]] == [False, True]
    pager = PagerDuty()
    for body in bodies["pagerduty"]:
        pager.receive(body)
    assert (len(bodies["pagerduty"]), len(pager.pages), pager.open) == (2, 1, {})
    (opened,), *_, (ended,) = map(json.loads, bodies["alertmanager"])
    assert opened["labels"] == ended["labels"] and ended["endsAt"] < days_ago(0).isoformat() < opened["endsAt"]
