"""Issues a cluster's certificates: a certificate authority (CA), and a certificate for each node and client.

This is meant for development and for small installations without their own CA. One directory holds ``ca.pem``,
``ca.key``, and ``<name>.pem`` and ``<name>.key`` for each name. Only the owner can read the keys. Issuing again keeps
valid certificates and renews those that expire soon or no longer match the request. It also updates the copies in the
nodes' directories, which ``tenure config init`` creates.

A node is identified by the URI ``tenure://<cluster>/<node>`` in its subject alternative names. Host names and IP
addresses are included for other programs. Peers ignore them, so a node's address can change. A client certificate has
the client's name as its subject, and the URI ``tenure://<cluster>/tenant/<tenant>/<role>``, which defines its
permissions. It is valid only for client authentication.

The CA is rotated without downtime. ``ca.pem`` holds both the new and the previous CA. The previous CA also cross-signs
the new one, and this link certificate is appended to every new certificate. Machines with old files and machines with
new files therefore accept each other, so the files can be distributed in any order.
"""

from __future__ import annotations

import datetime
import fcntl
import ipaddress
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from sidecar.tls.contexts import CertificateError, check_server_handshake, identity_uri
from sidecar.tls.ownership import (
    SUBJECT_PREFIX,
    certificates_in,
    find_cluster,
    load_certificates,
    load_key,
    names_of,
    require_replaceable,
    signed_by,
)

NODE_DAYS = 90
AUTHORITY_DAYS = 365
RENEW_BEFORE_DAYS = 30
# ``renew_certificates`` may run only once a month. Whatever it keeps must last for that month, for nine days in which
# the next files are distributed, and for the 30 days in which sidecars warn.
MONTHLY_RENEWAL_DAYS = 70
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
ALL_TENANTS = "*"
NODE_SETTINGS = "tenure.toml"

_OF_NODES = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
_OF_CLIENTS = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
_CLOCK_SKEW = datetime.timedelta(minutes=5)
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_TENANT = re.compile(r"[A-Za-z0-9._-]{1,64}|\*")


@dataclass(frozen=True)
class Issued:
    """A certificate in the directory. ``renewed`` is True if it was just created, and False if it was kept."""

    name: str
    certificate: Path
    key: Path
    expires: datetime.datetime
    renewed: bool


@dataclass(frozen=True)
class CertificateAuthority:
    """A CA and its key. ``links`` are cross-signed certificates for machines that trust only an earlier CA."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey
    links: Sequence[x509.Certificate]


@dataclass(frozen=True)
class Member:
    """The names and the key usage to put in the certificate of a node or client."""

    names: x509.SubjectAlternativeName
    usage: x509.ExtendedKeyUsage


def role_uri(cluster_id: str, tenant: str, role: str) -> str:
    """Return the URI that grants a client a role in one tenant or in ALL_TENANTS. It never equals a node's URI."""
    return f"tenure://{quote(cluster_id, safe='')}/tenant/{quote(tenant, safe=ALL_TENANTS)}/{role}"


def write_certificates(
    directory: Path,
    cluster_id: str,
    nodes: Mapping[str, Sequence[str]],
    *,
    clients: Mapping[str, tuple[str, str]] = {},
    days: int = NODE_DAYS,
    now: datetime.datetime | None = None,
) -> list[Issued]:
    """Issue a CA and a certificate for each node and client. Return them all, with the CA first.

    ``nodes`` maps each node to its hosts, and ``clients`` maps each client to its tenant and role. If there are only
    clients, no CA is created or replaced, because the sidecars would not trust it.

    This is safe to repeat, even from several processes at once. All failures raise CertificateError, never OSError.
    """
    _check_names(cluster_id, (*nodes, *clients))

    members = {node: Member(_names(identity_uri(cluster_id, node), hosts), _OF_NODES) for node, hosts in nodes.items()}
    for client, (tenant, role) in clients.items():
        if not _TENANT.fullmatch(tenant):
            raise CertificateError(f"{tenant!r} cannot be the name of a tenant")
        members[client] = Member(_names(role_uri(cluster_id, tenant, role)), _OF_CLIENTS)
    return _issue(directory, cluster_id, members, days, now, may_make_authority=bool(nodes))


def _check_names(cluster_id: str, names: Sequence[str]) -> None:
    """Raise CertificateError unless the cluster id and the members' names suit certificates and their files."""
    for name in (cluster_id, *names):
        if not _NAME.fullmatch(name):
            raise CertificateError(f"{name!r} cannot be the name of a cluster, a node or a client")
    # X.509 limits a common name to 64 characters.
    if len(SUBJECT_PREFIX + cluster_id) > 64:
        raise CertificateError(f"a cluster id in a CA's name can have at most {64 - len(SUBJECT_PREFIX)} characters")
    if "ca" in map(str.lower, names):  # Some file systems ignore case.
        raise CertificateError("the name ca is reserved for the files of the certificate authority")
    twice = sorted({name for name in names if names.count(name) > 1})
    if twice:
        raise CertificateError(f"{twice[0]} is named twice, but each certificate needs its own file")


def write_development_certificates(directory: Path, nodes: Sequence[str], cluster_id: str = "dev") -> list[Issued]:
    """Call ``write_certificates`` for nodes that all run on this machine."""
    return write_certificates(directory, cluster_id, dict.fromkeys(nodes, LOCAL_HOSTS))


def renew_certificates(
    directory: Path, *, new_authority: bool = False, days: int = NODE_DAYS, now: datetime.datetime | None = None
) -> list[Issued]:
    """Renew the certificates and the CA that expire within 70 days, in a directory from ``write_certificates``.

    Certificates of another cluster than the CA's are left alone. With ``new_authority``, replace the CA and all its
    certificates now. All failures raise CertificateError, never OSError.
    """
    with explaining_file_errors(directory):
        cluster_id = find_cluster(directory)
    members = {}
    for path in sorted(directory.glob("*.pem")):
        if path.stem == "ca":
            continue
        member_cluster_id, member = _read_member(path)
        if member_cluster_id == cluster_id:
            members[path.stem] = member
    if not members:
        raise CertificateError(
            f"{directory}: there are no certificates to renew, or their CA is elsewhere. What to do: name the "
            f"directory that holds ca.key with --out, or name a new cluster and its nodes"
        )
    return _issue(
        directory,
        cluster_id,
        members,
        days,
        now,
        may_make_authority=True,
        new_authority=new_authority,
        margin_days=MONTHLY_RENEWAL_DAYS,
    )


def _read_member(path: Path) -> tuple[str, Member]:
    """Return the cluster id and the member that a certificate from ``write_certificates`` names."""
    extensions = certificates_in(path)[0].extensions
    try:
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        usage = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        uri = urlsplit(names.get_values_for_type(x509.UniformResourceIdentifier)[0])
    except (x509.ExtensionNotFound, IndexError):
        # The check below rejects the file.
        uri = urlsplit("")
    if uri.scheme != "tenure":
        raise CertificateError(f"{path}: it was not issued by 'tenure certs'. What to do: move it elsewhere")
    return unquote(uri.netloc), Member(names, usage)


def _issue(
    directory: Path,
    cluster_id: str,
    members: Mapping[str, Member],
    days: int,
    now: datetime.datetime | None,
    *,
    may_make_authority: bool,
    new_authority: bool = False,
    margin_days: int = RENEW_BEFORE_DAYS,
) -> list[Issued]:
    """Create or renew the CA and the members' certificates as needed. Return them all, with the CA first."""
    now = now or datetime.datetime.now(datetime.UTC)
    if not 1 <= days <= AUTHORITY_DAYS:
        raise CertificateError(f"a certificate must be valid for 1 to {AUTHORITY_DAYS} days, not {days}")
    with explaining_file_errors(directory), _lock_directory(directory):
        owner = find_cluster(directory)
        if owner and owner != cluster_id:
            raise CertificateError(
                f"{directory} holds the CA of the cluster {owner}, not {cluster_id}. Nothing was changed. What to do: "
                f"correct the cluster id, or give a new cluster an empty directory"
            )
        # These nodes have their own directories, with copies of their files.
        copied = [name for name in members if (directory / name / NODE_SETTINGS).is_file()]
        authorities = load_certificates(directory / "ca.pem")
        # Check every file before writing any, so that a rejection changes nothing.
        originals = [(directory, name) for name in members]
        copies = [(directory / name, name) for name in copied]
        for place, name in originals + copies:
            uris = members[name].names.get_values_for_type(x509.UniformResourceIdentifier)
            require_replaceable(place / f"{name}.pem", uris, authorities, now)

        authority, renewed = _authority(
            directory, cluster_id, now, margin_days, may_make=may_make_authority, replace=new_authority
        )
        expires = authority.certificate.not_valid_after_utc
        issued = [Issued("ca", directory / "ca.pem", directory / "ca.key", expires, renewed)]
        issued += [
            _member(directory, authority, name, member, days, margin_days, now) for name, member in members.items()
        ]
        for each in issued:
            each.key.chmod(0o600)
        for name in copied:
            copy_to_node_directory(directory, name)
        return issued


def copy_to_node_directory(directory: Path, node: str) -> None:
    for name, mode in (("ca.pem", 0o644), (f"{node}.pem", 0o644), (f"{node}.key", 0o600)):
        write_file(directory / node / name, (directory / name).read_bytes(), mode)


# ---- certificate authority -------------------------------------------------------------------------------------------


def _authority(
    directory: Path, cluster_id: str, now: datetime.datetime, margin_days: int, *, may_make: bool, replace: bool
) -> tuple[CertificateAuthority, bool]:
    """Load the CA, or create or rotate it if necessary. Return the CA and whether it is new."""
    path = directory / "ca.pem"
    key_path = directory / "ca.key"
    links_path = directory / ".links"
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, SUBJECT_PREFIX + cluster_id)])
    key = load_key(key_path)
    known = [each for each in load_certificates(path) if each.not_valid_after_utc > now]
    links = [each for each in load_certificates(links_path) if each.not_valid_after_utc > now]
    current_ca = None
    if key is not None:
        current_ca = next((each for each in known if each.public_key() == key.public_key()), None)
    if not replace and key is not None and current_ca is not None and _lasts(current_ca, now, margin_days):
        return CertificateAuthority(current_ca, key, links), False
    if not may_make:
        raise CertificateError(
            f"{path}: the cluster {cluster_id} has no CA that is valid for {margin_days} more days. "
            f"What to do: correct the directory or the cluster id, or renew all certificates with --renew"
        )

    new_key = ec.generate_private_key(ec.SECP256R1())
    new = _sign_authority(subject, new_key, new_key, now, now + datetime.timedelta(days=AUTHORITY_DAYS))
    if key is not None and current_ca is not None:
        # This is a rotation. The old key signs a link certificate, so that machines with old files trust the new CA.
        until = current_ca.not_valid_after_utc
        links = [_sign_authority(subject, new_key, key, now, until), *links]
        # Drop any CA certificate that is newer than the CA whose key is on disk. Such a certificate is left over from a
        # rotation that crashed before it wrote the new key, so it cannot be used.
        known = [each for each in known if each.subject != subject or each.not_valid_after_utc <= until]
    else:
        links = []
    # Write the key last. If this process crashes before that write, the previous key stays in use, and its certificate
    # is still in ca.pem.
    write_file(links_path, _pem(links), 0o644)
    write_file(path, _pem([new, *known]), 0o644)
    write_file(key_path, _pem_of_key(new_key), 0o600)
    return CertificateAuthority(new, new_key, links), True


def _sign_authority(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    signer: ec.EllipticCurvePrivateKey,
    now: datetime.datetime,
    expires: datetime.datetime,
) -> x509.Certificate:
    """Sign a CA certificate.

    During a rotation, the previous CA also signs the new CA, which produces a link certificate. All CAs of a cluster
    have the same subject, so a link certificate does not count against the X.509 path length limit.
    """
    builder = _builder(subject, subject, key, signer, now, expires)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    return builder.add_extension(_key_usage(signs_certificates=True), critical=True).sign(signer, hashes.SHA256())


# ---- nodes and clients -----------------------------------------------------------------------------------------------


def _member(
    directory: Path,
    authority: CertificateAuthority,
    name: str,
    member: Member,
    days: int,
    margin_days: int,
    now: datetime.datetime,
) -> Issued:
    """Keep a node's or client's certificate if it still fits and is not about to expire, or issue a new one."""
    path = directory / f"{name}.pem"
    key_path = directory / f"{name}.key"
    key = load_key(key_path)
    found = load_certificates(path)
    certificate = found[0] if found else None
    can_keep = (
        certificate is not None
        and key is not None
        and certificate.public_key() == key.public_key()
        and signed_by(certificate, authority.certificate)
        and names_of(certificate) == member.names
        # A short-lived certificate gets a margin in proportion to its life, or every call would replace it.
        and _lasts(certificate, now, margin_days * min(1, days / NODE_DAYS))
    )
    if not can_keep or certificate is None:
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = _sign_member(authority, name, member, key, days, now)
        # Write the certificate first. If a crash left only a key, ``require_replaceable`` would reject the next run.
        write_file(path, _pem([certificate, *authority.links]), 0o644)
        write_file(key_path, _pem_of_key(key), 0o600)
    return Issued(name, path, key_path, certificate.not_valid_after_utc, renewed=not can_keep)


def _sign_member(
    authority: CertificateAuthority,
    name: str,
    member: Member,
    key: ec.EllipticCurvePrivateKey,
    days: int,
    now: datetime.datetime,
) -> x509.Certificate:
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    # A certificate cannot outlast its CA.
    expires = min(now + datetime.timedelta(days=days), authority.certificate.not_valid_after_utc)
    builder = _builder(subject, authority.certificate.subject, key, authority.key, now, expires)
    builder = builder.add_extension(member.names, critical=False)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage(signs_certificates=False), critical=True)
    builder = builder.add_extension(member.usage, critical=False)
    return builder.sign(authority.key, hashes.SHA256())


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    signer: ec.EllipticCurvePrivateKey,
    now: datetime.datetime,
    expires: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(expires)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _names(uri: str, hosts: Sequence[str] = ()) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), *map(_host, hosts)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host)
    except ValueError:
        raise CertificateError(f"{host!r} is neither an IP address nor a host name in ASCII") from None


def _lasts(certificate: x509.Certificate, now: datetime.datetime, days: float) -> bool:
    """Return True if the certificate is valid now and for more than ``days`` further days."""
    left = certificate.not_valid_after_utc - now
    return certificate.not_valid_before_utc <= now and left > datetime.timedelta(days=days)


# ---- files -----------------------------------------------------------------------------------------------------------


def _pem(certificates: Sequence[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in certificates)


def _pem_of_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    none = serialization.NoEncryption()
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, none)


@contextmanager
def explaining_file_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CertificateError(f"{error.filename or directory}: {error.strerror or error}") from error


@contextmanager
def _lock_directory(directory: Path) -> Iterator[None]:
    """Lock the directory, so that concurrent processes do not each create a CA."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(directory / ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def write_file(path: Path, content: bytes, mode: int) -> None:
    """Create or replace a file atomically, with exactly the permissions ``mode``."""
    draft = path.with_name(f".{path.name}.part")
    draft.unlink(missing_ok=True)
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    with os.fdopen(descriptor, "wb") as file:
        os.fchmod(descriptor, mode)  # Whatever the umask, a service's user must be able to read the public files.
        file.write(content)
        file.flush()
        os.fsync(descriptor)
    os.rename(draft, path)


def check_agent_certificate(certificate: Path, key: Path) -> None:
    """Raise CertificateError if gRPC cannot use the certificate, or if clients would currently reject it."""
    public = certificates_in(certificate)[0].public_key()
    curves = (ec.SECP256R1, ec.SECP384R1)
    has_supported_curve = isinstance(public, ec.EllipticCurvePublicKey) and isinstance(public.curve, curves)
    if not has_supported_curve and not isinstance(public, rsa.RSAPublicKey):
        raise CertificateError(
            f"{certificate}: gRPC cannot use a key of this type. What to do: issue a certificate with an RSA, "
            f"P-256 or P-384 key"
        )
    check_server_handshake(certificate, key)
