"""Loads and validates a node's certificates, builds TLS contexts, and warns about expiry.

Peers identify a node by the URI ``tenure://<cluster>/<node>`` in its subject alternative names (see issue.py).
"""

from __future__ import annotations

import datetime
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn
from urllib.parse import quote

from sidecar.text.certificates import RENEW_ADVICE
from sidecar.tls.pem import Certificate, certificates

PROTOCOLS = (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT)
# OpenSSL constants from x509_vfy.h, which Python's ssl module does not export.
NO_CHECK_TIME = ssl.VerifyFlags(0x200000)
UNSUITABLE_PURPOSE = 26
NOT_SIGNED = (7, 18, 19, 20, 21)  # Verification errors for a bad signature or an untrusted issuer.
OTHER_KEY = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
# The maximum number of round trips in the in-memory trial handshake. A successful handshake needs at most three.
FLIGHTS_MAX = 8
WARN_BEFORE = datetime.timedelta(days=30)


class CertificateError(Exception):
    """A certificate, key or CA cannot be created or used. The message names the file and the remedy."""


class CertificateExpired(CertificateError):
    """A certificate or CA has expired."""


@dataclass(frozen=True)
class PeerContexts:
    """The TLS contexts for inbound and outbound peer connections, and this node's certificate expiry (UTC)."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    expires: datetime.datetime


@dataclass(frozen=True)
class Validity:
    """The validity period of a certificate file, in UTC."""

    file: Path
    begins: datetime.datetime
    ends: datetime.datetime

    def warning(self, now: datetime.datetime) -> str:
        """Return a warning if the certificate has expired or expires soon, else an empty string.

        "Soon" means within 30 days, or within a third of the validity period if that is shorter.
        """
        if now > self.ends:
            expired = f"{self.file} expired at {self.ends:%Y-%m-%d %H:%M} UTC"
            return f"{expired}: new connections with it fail. Renew it: {RENEW_ADVICE}"
        if self.ends - now > min(WARN_BEFORE, (self.ends - self.begins) / 3):
            return ""
        return f"{self.file} expires at {self.ends:%Y-%m-%d %H:%M} UTC. Renew it: {RENEW_ADVICE}"


def identity_uri(cluster_id: str, node_id: str) -> str:
    """Return the URI that identifies a node to its peers."""
    return f"tenure://{quote(cluster_id, safe='')}/{quote(node_id, safe='')}"


def read_validities(files: Mapping[str, Path]) -> dict[str, Validity]:
    """Return the validity period of each certificate file, by setting name. Raise CertificateError on failure.

    For a node's own file, use the first certificate, which is the one that the node presents. For a CA bundle, use the
    certificate that expires last. The other certificates in a bundle belong to old CAs, which are being phased out.
    """
    validities = {}
    for setting, file in files.items():
        if setting.endswith("_key"):
            continue
        found = _certificates(file)
        chosen = found[0] if setting.endswith("_cert") else max(found, key=lambda each: each.ends)
        validities[setting] = Validity(file, chosen.begins, chosen.ends)
    return validities


def check_unexpired(files: Mapping[str, Path]) -> None:
    """Raise CertificateExpired if one of these files, by setting name, has expired."""
    try:
        validities = read_validities(files)
    except CertificateError:
        return  # OpenSSL decides whether the files are usable, and it reads more forms than pem.py.
    for validity in validities.values():
        _check_end(validity.file, validity.ends, datetime.datetime.now(datetime.UTC))


def peer_contexts(
    certificate: Path,
    key: Path,
    authority: Path,
    *,
    cluster_id: str,
    node_id: str,
    now: datetime.datetime | None = None,
    ignore_dates: bool = False,
) -> PeerContexts:
    """Build mutual TLS contexts for peers. They require TLS 1.2 or newer and trust only the CA in ``authority``.

    Raise CertificateError if a file is missing, unreadable or corrupt, if the key does not match, or if the certificate
    has expired, was signed by another CA or belongs to another node. ``ignore_dates`` applies only to these checks:
    the contexts always verify dates.
    """
    at_another_time = now is not None
    now = now or datetime.datetime.now(datetime.UTC)
    own, *chain = _certificates(certificate)
    trusted = _certificates(authority)
    _check_key(certificate, key)
    if not ignore_dates:
        _check_time(certificate, own, now)

    # A rotated CA has the same name as its predecessor, so only the signature identifies the issuer.
    named = [issuer for issuer in (*trusted, *chain) if issuer.subject == own.issuer]
    issuers = [issuer for issuer in named if _signed_by(certificate, key, issuer)]
    if not issuers:
        raise CertificateError(f"{certificate}: it was not signed by the CA in {authority}")
    # The CA bundle needs only one currently valid issuer. It may also hold expired issuers, such as last year's CA.
    if not ignore_dates and not any(issuer.begins <= now <= issuer.ends for issuer in issuers):
        issuer_file = authority if issuers[0] in trusted else certificate
        # This raises the error that names the dates.
        _check_time(issuer_file, issuers[0], now)

    found = own.uris
    wanted = identity_uri(cluster_id, node_id)
    if wanted not in found:
        raise CertificateError(
            f"{certificate}: it names {', '.join(found) or 'no node'}, but this is {wanted}. What to do: correct "
            f"node_id, cluster_id or peer_tls_cert, or issue a certificate with this subject alternative name (URI)"
        )
    # OpenSSL can check the dates only against the real time.
    _try_peer_handshake(certificate, key, authority, ignore_dates=ignore_dates or at_another_time)
    server, client = (_context(protocol, certificate, key, authority) for protocol in PROTOCOLS)
    return PeerContexts(server, client, own.ends)


def _try_peer_handshake(certificate: Path, key: Path, authority: Path, *, ignore_dates: bool) -> None:
    """Run a handshake with this node's certificate on both sides, to catch problems that the other checks miss."""
    server, client = (_context(protocol, certificate, key, authority) for protocol in PROTOCOLS)
    if ignore_dates:
        server.verify_flags |= NO_CHECK_TIME
        client.verify_flags |= NO_CHECK_TIME
    _run_handshake(server, client, certificate)


def _signed_by(certificate: Path, key: Path, issuer: Certificate) -> bool:
    """Return False if ``issuer`` did not sign the certificate.

    The result is used only to choose a precise error message. True does not mean that the certificate is valid: the
    trial handshake in ``peer_contexts`` detects all other faults.
    """
    try:
        check_server_handshake(certificate, key, issuer)
    except CertificateError as error:
        is_signature_error = getattr(error.__cause__, "verify_code", None) in NOT_SIGNED
        return not is_signature_error
    return True


def _run_handshake(server: ssl.SSLContext, client: ssl.SSLContext, certificate: Path) -> None:
    """Run a TLS handshake in memory. Raise CertificateError if either side rejects the other."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    client_side = client.wrap_bio(to_client, to_server, server_side=False)
    for _ in range(FLIGHTS_MAX):
        # Each side verifies the certificate in the opposite role.
        for side, role in ((server_side, "client"), (client_side, "server")):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                # This side needs the other side's next message.
                continue
            except ssl.SSLCertVerificationError as error:
                message = f"{certificate}: peers would reject it as a {role} certificate: {error.verify_message}"
                if error.verify_code == UNSUITABLE_PURPOSE:
                    message += ". What to do: issue one with the extended key usages serverAuth and clientAuth"
                raise CertificateError(message) from error
            except ssl.SSLError as error:
                raise CertificateError(f"{certificate}: a TLS handshake with it fails: {error}") from error


def check_server_handshake(certificate: Path, key: Path, issuer: Certificate | None = None) -> None:
    """Raise CertificateError if a client would reject this server certificate.

    The trial client trusts ``issuer``, or the certificate file itself if ``issuer`` is None.
    """
    server, client = (ssl.SSLContext(protocol) for protocol in PROTOCOLS)
    client.check_hostname = False
    # Trust the given certificate even if it is not a root CA.
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        server.load_cert_chain(certificate, key, password=lambda: b"")
        if issuer is None:
            client.load_verify_locations(certificate)
        else:
            client.load_verify_locations(cadata=issuer.der)
            # Only the signature is in question here. ``peer_contexts`` checks the dates.
            client.verify_flags |= NO_CHECK_TIME
    except (ssl.SSLError, OSError) as error:
        raise CertificateError(f"{certificate}, {key}: OpenSSL rejects these files: {error}") from error
    _run_handshake(server, client, certificate)


def client_uris(certificate: Path, key: Path, authority: Path) -> list[str]:
    """Return the URIs in a client certificate. Raise CertificateError if it has expired or a file is unusable."""
    own = _certificates(certificate)[0]
    _check_time(certificate, own, datetime.datetime.now(datetime.UTC))
    check_server_files(certificate, key, authority)
    return own.uris


def check_server_files(certificate: Path, key: Path, client_authority: Path | None) -> None:
    """Raise CertificateError if a file is missing or corrupt, or if the key does not match the certificate."""
    _load_files(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certificate, key, client_authority)


def _load_files(context: ssl.SSLContext, certificate: Path, key: Path, authority: Path | None) -> None:
    try:
        context.load_cert_chain(certificate, key, password=lambda: b"")  # Never prompt for a passphrase.
        if authority is not None:
            context.load_verify_locations(authority)
    except (ssl.SSLError, OSError) as error:
        files = ", ".join(str(file) for file in (certificate, key, authority) if file is not None)
        raise CertificateError(f"{files}: OpenSSL rejects these files: {error}") from error


def _context(protocol: int, certificate: Path, key: Path, authority: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False  # Peers are identified by URI instead, which the transport checks.
    context.verify_mode = ssl.CERT_REQUIRED
    # Allow an intermediate CA as the trust anchor, without its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # Connections are long-lived and never resume a TLS session.
    _load_files(context, certificate, key, authority)
    return context


def _certificates(path: Path) -> list[Certificate]:
    try:
        return certificates(_read(path))
    except ValueError:
        raise CertificateError(f"{path}: it holds no certificate in PEM form") from None


def _check_key(certificate: Path, key: Path) -> None:
    """Raise CertificateError with the specific cause unless ``key`` is the certificate's unencrypted key."""

    def reject_encrypted_key() -> NoReturn:
        raise CertificateError(f"{key}: the key is encrypted. What to do: remove its passphrase")

    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password=reject_encrypted_key)
    except OSError as error:
        if getattr(error, "reason", "") in OTHER_KEY:
            raise CertificateError(f"{key}: this key does not belong to the certificate {certificate}") from None
        # OpenSSL reports a key that it cannot parse only as "PEM lib".
        if b"PRIVATE KEY" not in _read(key) or "PEM lib" in str(error):
            raise CertificateError(f"{key}: it holds no private key in PEM form") from None
        raise CertificateError(f"{certificate}, {key}: OpenSSL rejects these files: {error}") from error


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise CertificateError(f"{path}: {error.strerror or error}") from error


def _check_end(path: Path, ends: datetime.datetime, now: datetime.datetime) -> None:
    if now > ends:
        raise CertificateExpired(f"{path}: it expired at {ends:%Y-%m-%d %H:%M} UTC. What to do: {RENEW_ADVICE}")


def _check_time(path: Path, certificate: Certificate, now: datetime.datetime) -> None:
    _check_end(path, certificate.ends, now)
    if now < certificate.begins:
        raise CertificateError(
            f"{path}: it is not valid before {certificate.begins:%Y-%m-%d %H:%M} UTC. What to do: check "
            f"this machine's clock"
        )
