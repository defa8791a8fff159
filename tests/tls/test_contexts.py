"""``tenure config check`` and a handshake accept the same certificates from external certificate authorities."""

from __future__ import annotations

import datetime
import itertools
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from sidecar.tls.contexts import CertificateError, PeerContexts, identity_uri, peer_contexts
from sidecar.tls.issue import check_agent_certificate

DAY = datetime.timedelta(days=1)
Made = tuple[x509.Certificate, ec.EllipticCurvePrivateKey]
BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
serials = itertools.count(1)


def sign(
    name: str,
    by: Made | None = None,
    *,
    authority: bool = False,
    usages: tuple[x509.ObjectIdentifier, ...] = (),
    days: tuple[int, int] = (-10, 10),
    curve: type[ec.EllipticCurve] = ec.SECP256R1,
) -> Made:
    now = datetime.datetime.now(datetime.UTC)
    key = ec.generate_private_key(curve())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = (
        x509.CertificateBuilder().subject_name(subject).issuer_name(by[0].subject if by else subject)
        .public_key(key.public_key()).serial_number(next(serials))
        .not_valid_before(now + days[0] * DAY).not_valid_after(now + days[1] * DAY)
        .add_extension(x509.BasicConstraints(ca=authority, path_length=None), critical=True)
    )  # fmt: skip
    if not authority:
        uri = x509.UniformResourceIdentifier(identity_uri("c", "n1"))
        builder = builder.add_extension(x509.SubjectAlternativeName([uri]), critical=False)
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(list(usages)), critical=False)
    return builder.sign(by[1] if by else key, hashes.SHA256()), key


def write(path: Path, *made: Made) -> Path:
    path.write_bytes(b"".join(each[0].public_bytes(serialization.Encoding.PEM) for each in made))
    return path


def write_key(path: Path, made: Made) -> Path:
    pem = serialization.Encoding.PEM
    form = serialization.PrivateFormat.PKCS8
    none = serialization.NoEncryption()
    path.write_bytes(made[1].private_bytes(pem, form, none))
    return path


def accepted(folder: Path, chain: tuple[Made, ...], trusted: tuple[Made, ...]) -> None:
    files = write(folder / "n1.pem", *chain), write_key(folder / "n1.key", chain[0]), write(folder / "ca.pem", *trusted)
    contexts = peer_contexts(*files, cluster_id="c", node_id="n1")
    shake_hands(contexts, contexts)


def shake_hands(one: PeerContexts, other: PeerContexts) -> None:
    """``other`` dials ``one``. Raises ssl.SSLError when a side refuses."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server = one.server.wrap_bio(to_server, to_client, server_side=True)
    sides = (other.client.wrap_bio(to_client, to_server), server)
    done: set[ssl.SSLObject] = set()
    while len(done) < 2:
        for side in sides:
            try:
                side.do_handshake()
                done.add(side)
            except ssl.SSLWantReadError:
                pass


def test_intermediate_ca_alone_is_accepted(tmp_path: Path) -> None:
    root = sign("root", authority=True)
    middle = sign("middle", root, authority=True)
    node = sign("n1", middle, usages=BOTH)
    accepted(tmp_path, (node,), (middle,))
    accepted(tmp_path, (node, middle), (root,))
    accepted(tmp_path, (node, middle), (middle, root))


@pytest.mark.gate
@pytest.mark.parametrize("names", [("old", "new"), ("same", "same")])
def test_expired_ca_beside_new_one_is_harmless(names: tuple[str, str], tmp_path: Path) -> None:
    old = sign(names[0], authority=True, days=(-20, -1))
    new = sign(names[1], authority=True)
    node = sign("n1", new, usages=BOTH)
    accepted(tmp_path, (node,), (old, new))
    accepted(tmp_path, (node,), (new, old))
    with pytest.raises(CertificateError, match=r"ca\.pem: it expired"):
        accepted(tmp_path, (sign("n1", old, usages=BOTH),), (new, old))


@pytest.mark.parametrize(("usage", "role"), [(BOTH[0], "client"), (BOTH[1], "server")])
def test_certificate_needs_both_server_and_client_auth_usage(
    usage: x509.ObjectIdentifier, role: str, tmp_path: Path
) -> None:
    root = sign("root", authority=True)
    accepted(tmp_path, (sign("n1", root),), (root,))
    with pytest.raises(CertificateError, match=f"reject it as a {role} certificate: .*serverAuth and clientAuth"):
        accepted(tmp_path, (sign("n1", root, usages=(usage,)),), (root,))


def test_agent_listener_needs_valid_server_certificate(tmp_path: Path) -> None:
    root = sign("root", authority=True)
    for node, said in (
        (sign("n1", root, usages=BOTH[:1]), ""),
        (sign("n1", root, days=(-10, -1)), "certificate has expired"),
        (sign("n1", root, usages=BOTH[1:]), "unsuitable certificate purpose"),
        (sign("n1", root, curve=ec.SECP384R1), ""),
        (sign("n1", root, curve=ec.SECP521R1), "gRPC cannot use a key of this type"),
    ):
        files = write(tmp_path / "a.pem", node, root), write_key(tmp_path / "a.key", node)
        if not said:
            check_agent_certificate(*files)
            continue
        with pytest.raises(CertificateError, match=said):
            check_agent_certificate(*files)
