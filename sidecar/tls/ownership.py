"""Reads certificate files, and decides whether they belong to a cluster's CA.

A file may be replaced only if a certificate proves whose it is. An unreadable file, or a key without its certificate,
may be the only copy of something else.
"""

from __future__ import annotations

import datetime
import os
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from sidecar.tls.contexts import CertificateError

SUBJECT_PREFIX = "Tenure cluster "


def find_cluster(directory: Path) -> str:
    """Return the id of the cluster whose CA is in the directory, or "" if there is no file of a CA."""
    path = directory / "ca.pem"
    key_path = directory / "ca.key"
    if not os.path.lexists(path) and not os.path.lexists(key_path):
        return ""
    if not key_path.exists():
        raise CertificateError(
            f"{path}: the CA cannot sign because its key {key_path.name} is missing. What to do: copy the key "
            f"here, issue the certificates where the key is, or choose an empty directory"
        )
    key = load_key(key_path)
    # The file may also hold earlier CAs. The current one matches the key, and is named "CN=<prefix><cluster id>".
    for each in load_certificates(path):
        before, _, cluster_id = each.subject.rfc4514_string().partition(SUBJECT_PREFIX)
        if before == "CN=" and key is not None and each.public_key() == key.public_key():
            return cluster_id
    raise CertificateError(
        f"{directory}: ca.pem and ca.key are damaged, encrypted, or not a pair from 'tenure certs'. Nothing was "
        f"changed. What to do: put back the original files, or choose an empty directory"
    )


def require_replaceable(
    path: Path, uris: Sequence[str], authorities: Sequence[x509.Certificate], now: datetime.datetime
) -> None:
    """Raise CertificateError unless the certificate and its key are absent, or are this CA's for the same identity."""
    files = [each for each in (path, path.with_suffix(".key")) if os.path.lexists(each)]
    if not files:
        return
    certificates = load_certificates(path)
    if not certificates:
        problem = "no readable certificate shows whose it is"
    elif set(uris).isdisjoint(uris_of(certificates[0])):
        problem = f"it is the certificate of {', '.join(uris_of(certificates[0])) or 'something else'}"
    elif not any(_was_issued_by(certificates[0], ca, now) for ca in authorities):
        problem = "it was signed by a CA that is not in this directory"
    else:
        return
    raise CertificateError(
        f"{files[0]} would be overwritten, but {problem}. Nothing was changed. What to do: move "
        f"{' and '.join(each.name for each in files)} away, or choose another name or directory"
    )


def _was_issued_by(certificate: x509.Certificate, ca: x509.Certificate, now: datetime.datetime) -> bool:
    if signed_by(certificate, ca):
        return True
    # The CA that signed an expired certificate may have left ca.pem, so only its name can be compared.
    expired = certificate.not_valid_after_utc <= now
    return expired and certificate.issuer == ca.subject


def load_certificates(path: Path) -> list[x509.Certificate]:
    """Load the certificates in a file. Return an empty list if the file is missing or corrupt."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return []


def load_key(path: Path) -> ec.EllipticCurvePrivateKey | None:
    """Load an elliptic-curve key. Return None if the file holds no such key."""
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except (FileNotFoundError, ValueError, TypeError, UnsupportedAlgorithm):
        return None
    return key if isinstance(key, ec.EllipticCurvePrivateKey) else None


def certificates_in(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as error:
        raise CertificateError(f"{path}: {error.strerror or error}") from error
    except ValueError:
        raise CertificateError(f"{path}: it holds no certificate in PEM form") from None


def names_of(certificate: x509.Certificate) -> x509.SubjectAlternativeName | None:
    """Return the certificate's subject alternative names, or None if it has none."""
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        return None


def uris_of(certificate: x509.Certificate) -> list[str]:
    """Return the URIs among the certificate's subject alternative names."""
    names = names_of(certificate)
    return names.get_values_for_type(x509.UniformResourceIdentifier) if names is not None else []


def hosts_in(path: Path) -> list[str]:
    """Return the host names and IP addresses of the certificate in a file, if there is one."""
    certificates = load_certificates(path)
    if not certificates:
        return []
    names = names_of(certificates[0]) or ()
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def signed_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return True if ``authority`` directly signed the certificate."""
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True
