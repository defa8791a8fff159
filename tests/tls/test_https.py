"""Each HTTPS client of the sidecar, against a server whose private CA has only the extension that makes it a CA."""

from __future__ import annotations

import asyncio
import re
import ssl
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from ipaddress import ip_address
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

import sidecar
from sidecar.certs_job import Secrets
from sidecar.cli import pressure
from sidecar.duties import http_client
from sidecar.tls.contexts import CertificateError
from sidecar.tls.https import system_context


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = f"{pressure.WAITING} 3\n".encode() if self.path == "/metrics" else b"{}"
        self.send_response_only(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET


def certificate(name, key, signer, extension, days=1):
    now = datetime.now(UTC)
    issuer, subject = (x509.Name.from_rfc4514_string(f"CN={each}") for each in ("ca", name))
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(now - timedelta(days=2)).not_valid_after(now + timedelta(days=days))
    return builder.add_extension(extension, critical=False).sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)


@contextmanager
def serving(directory, *, host="127.0.0.1", is_signed=True, days=1):
    ca, own, other = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
    (directory / "ca.crt").write_bytes(certificate("ca", ca, ca, x509.BasicConstraints(ca=True, path_length=None)))
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))])
    key = own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (directory / "own.pem").write_bytes(certificate("server", own, ca if is_signed else other, names, days) + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "own.pem")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def strict_python(monkeypatch, tmp_path):
    """Give every Python the defaults of 3.13, and trust the test's CA."""
    create = ssl.create_default_context

    def create_strict(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    monkeypatch.setattr(ssl, "_create_default_https_context", create_strict)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    monkeypatch.setenv("no_proxy", "*")
    system_context.cache_clear()
    yield
    system_context.cache_clear()


def post_webhook(port, _directory):
    url = urlsplit(f"https://127.0.0.1:{port}/")
    assert asyncio.run(http_client.HttpClient().post(url, [], b"", None)).status == 200


def read_secret(port, directory):
    (directory / "token").write_text("ours")
    assert Secrets("127.0.0.1", port, directory).read("tenure", "ca") == {}


def poll_vllm(port, _directory):
    assert pressure._poll_metrics(f"https://127.0.0.1:{port}/metrics") == ([3], [])


each_client = pytest.mark.parametrize("call", [post_webhook, read_secret, poll_vllm])


@each_client
def test_private_ca_without_key_usage_is_trusted(call, tmp_path):
    with serving(tmp_path) as port:
        call(port, tmp_path)


@each_client
@pytest.mark.parametrize(
    ("fault", "cause"),
    [({"host": "127.0.0.2"}, "mismatch"), ({"is_signed": False}, "signature"), ({"days": -1}, "expired")],
)
def test_wrong_name_chain_or_date_is_rejected(call, fault, cause, tmp_path):
    errors = (http_client.HttpError, CertificateError, URLError)
    with serving(tmp_path, **fault) as port, pytest.raises(errors, match=cause) as raised:
        call(port, tmp_path)
    assert "network policies" not in str(raised.value)


@pytest.mark.gate
def test_no_other_module_uses_default_context():
    default = re.compile(r"create_default_context\(|(urlopen|HTTPSConnection)\((?!.*context=)|\bssl=True")
    sources = Path(sidecar.__file__).parent.rglob("*.py")
    assert [source.name for source in sources if default.search(source.read_text())] == ["https.py"]
