"""The chart's certificate job, against a fake server for Secrets. `make test-pods` uses a real one."""

from __future__ import annotations

import json
import ssl
import tempfile
import threading
from base64 import b64decode, b64encode
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from msgspec.structs import replace

from sidecar.certs_job import Secrets, renew
from sidecar.tls import contexts, ownership
from sidecar.tls.issue import write_certificates
from tests.deploy.test_manifests import VOTERS, of_kind, plan

NOW = datetime.now(UTC)
PLAN = plan()
AGENTS = PLAN.holders[-1]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.removeprefix("/api/v1/namespaces/tenure/secrets/")
        server = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        allowed = of_kind(VOTERS, "Role")[0]["rules"][0]["resourceNames"]
        known = self.headers["Authorization"] == "Bearer ours" and name in allowed
        status = server.refusals.get((self.command, name), 200 if known else 403)
        if body and status == 200:
            server.secrets[name] = json.loads(body)
            server.written.append(name)
        answer = json.dumps(server.secrets.get(name)).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(answer))
        self.end_headers()
        self.wfile.write(answer)

    do_PUT = do_GET


class Kubernetes(HTTPServer):
    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), Handler)
        self.folder = folder
        self.refusals = {}
        self.written = []
        self.secrets = {each["metadata"]["name"]: each for each in of_kind(VOTERS, "Secret")}
        authority, own = write_certificates(folder, "kubernetes", {"api": ["127.0.0.1"]})
        authority.certificate.rename(folder / "ca.crt")
        (folder / "token").write_text("ours")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(own.certificate, own.key)
        self.socket = context.wrap_socket(self.socket, server_side=True)

    def run_job(self, now=NOW, plan=PLAN):
        """The names of the Secrets that the job has written."""
        self.written = []
        renew(plan, Secrets(*self.server_address, self.folder), Path(tempfile.mkdtemp(dir=self.folder)), now)
        return self.written

    def mount(self, name):
        """Certificate, key and authority."""
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        data = self.secrets[name]["data"]
        assert len(data) == 3
        for key, content in data.items():
            (folder / key).write_bytes(b64decode(content))
        return folder / "tls.crt", folder / "tls.key", folder / "ca.crt"


@pytest.fixture
def kubernetes(tmp_path):
    with Kubernetes(tmp_path) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.gate
def test_rerun_rewrites_only_changed_secrets(kubernetes):
    assert sorted(kubernetes.run_job()) == sorted(kubernetes.secrets)
    assert kubernetes.run_job() == []
    moved = replace(PLAN, holders=[*PLAN.holders[:-1], replace(AGENTS, tenant="other")])
    assert kubernetes.run_job(plan=moved) == [AGENTS.secret]
    (certificate,) = ownership.certificates_in(kubernetes.mount(AGENTS.secret)[0])
    assert ownership.uris_of(certificate) == ["tenure://tenure/tenant/other/agent"]


@pytest.mark.gate
def test_year_of_renewals_has_no_warning_or_mismatch(kubernetes):
    kubernetes.run_job()
    authorities = 0
    for day in (59, 118, 177, 236, 295, 334, 393):  # each is the last day before a warning
        now = NOW + timedelta(days=day)
        old = kubernetes.mount("tenure-0-tls")
        validities = contexts.read_validities({"peer_tls_cert": old[0], "peer_tls_ca": old[2]})
        assert not any(validity.warning(now) for validity in validities.values())
        authorities += PLAN.authority in kubernetes.run_job(now)
        new = kubernetes.mount("tenure-0-tls")
        for shows, trusts in ((old, new), (new, old)):
            contexts.peer_contexts(*shows[:2], trusts[2], cluster_id="tenure", node_id="tenure-0", now=now)
    assert authorities == 1


def test_job_writes_nothing_after_conflict_on_ca_secret(kubernetes):
    kubernetes.refusals["PUT", PLAN.authority] = 409
    with pytest.raises(contexts.CertificateError, match=r"409 Conflict.*run this job again"):
        kubernetes.run_job()
    assert kubernetes.written == []


@pytest.mark.gate
@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_one_rejected_secret_does_not_block_others(kubernetes, method):
    kubernetes.refusals[method, "tenure-0-tls"] = 403
    with pytest.raises(contexts.CertificateError, match=r"tenure/tenure-0-tls.*403.*apply the chart"):
        kubernetes.run_job()
    kubernetes.refusals.clear()
    assert kubernetes.run_job() == ["tenure-0-tls"]


def test_server_with_other_ca_is_rejected(kubernetes, tmp_path):
    write_certificates(tmp_path / "other", "other", {"api": []})[0].certificate.rename(tmp_path / "ca.crt")
    with pytest.raises(contexts.CertificateError, match="CERTIFICATE_VERIFY_FAILED"):
        kubernetes.run_job()


def test_mistyped_cluster_id_replaces_nothing(kubernetes):
    kubernetes.run_job()
    with pytest.raises(contexts.CertificateError, match=rf"Secret tenure/{PLAN.authority}: .*correct clusterId"):
        kubernetes.run_job(plan=replace(PLAN, cluster="tenur"))
    assert kubernetes.written == []


@pytest.mark.parametrize("name", [PLAN.authority, AGENTS.secret])
def test_secret_with_another_key_is_not_replaced(kubernetes, tmp_path, name):
    files = {"tls.crt": tmp_path / "api.pem", "tls.key": tmp_path / "api.key"}
    data = {key: b64encode(file.read_bytes()).decode() for key, file in files.items()}
    kubernetes.secrets[name] = kubernetes.secrets[name] | {"data": data}
    with pytest.raises(contexts.CertificateError, match=rf"{name}: .*was not changed"):
        kubernetes.run_job()
    assert name not in kubernetes.written


@pytest.mark.gate
def test_emptied_ca_secret_reissues_own_certificates(kubernetes):
    kubernetes.run_job()
    del kubernetes.secrets[PLAN.authority]["data"]
    assert sorted(kubernetes.run_job()) == sorted(kubernetes.secrets)
