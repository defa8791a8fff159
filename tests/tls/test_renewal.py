"""The end of certificates: it is told in time, and an authority is replaced without an interruption."""

from __future__ import annotations

import datetime
import itertools
import shutil
from pathlib import Path

import grpc
import pytest
from tenure.v1 import session_pb2, session_pb2_grpc

from sidecar.server.cert_reload import CertReload
from sidecar.tls.contexts import WARN_BEFORE, CertificateError, PeerContexts, peer_contexts, read_validities
from sidecar.tls.issue import renew_certificates, write_certificates
from sidecar.tls.ownership import certificates_in, uris_of
from tests.tls.test_contexts import shake_hands

DAY = datetime.timedelta(days=1)
NODES = {"n1": ("127.0.0.1",), "n2": ()}
CLIENTS = {"billing": ("acme", "agent")}


def contexts(folder: Path, node: str) -> PeerContexts:
    files = (folder / f"{node}.pem", folder / f"{node}.key", folder / "ca.pem")
    return peer_contexts(*files, cluster_id="prod", node_id=node)


async def connects(sidecar: Path, agent: Path) -> None:
    """gRPC has a TLS library of its own."""
    pair = ((sidecar / "n1.key").read_bytes(), (sidecar / "n1.pem").read_bytes())
    server = grpc.aio.server()
    credentials = grpc.ssl_server_credentials([pair], (sidecar / "ca.pem").read_bytes(), True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    files = (agent / name for name in ("ca.pem", "billing.key", "billing.pem"))
    shown = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", shown) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await session_pb2_grpc.SessionServiceStub(channel).GetSession(session_pb2.GetSessionRequest(), timeout=20)
    await server.stop(None)
    assert refused.value.code() is grpc.StatusCode.UNIMPLEMENTED, refused.value.details()


@pytest.mark.gate
async def test_old_and_renewed_certificates_interoperate(tmp_path: Path) -> None:
    """In whatever order they come to the machines."""
    old = tmp_path / "old"
    new = tmp_path / "new"
    write_certificates(old, "prod", NODES, clients=CLIENTS)
    shutil.copytree(old, new)
    assert not any(each.renewed for each in renew_certificates(new))
    assert all(each.renewed for each in renew_certificates(new, new_authority=True))
    for one, other in itertools.product((old, new), repeat=2):
        shake_hands(contexts(one, "n1"), contexts(other, "n2"))
        await connects(one, other)


async def test_previous_ca_may_expire(tmp_path: Path) -> None:
    now = datetime.datetime.now(datetime.UTC)
    write_certificates(tmp_path, "prod", NODES, clients=CLIENTS, now=now - 400 * DAY)
    assert all(each.renewed for each in renew_certificates(tmp_path, now=now - 60 * DAY))
    assert [each.not_valid_after_utc > now for each in certificates_in(tmp_path / "n1.pem")] == [True, False]
    shake_hands(contexts(tmp_path, "n1"), contexts(tmp_path, "n2"))
    await connects(tmp_path, tmp_path)
    renewed = [each.name for each in renew_certificates(tmp_path, now=now + DAY) if each.renewed]
    assert renewed == ["billing", "n1", "n2"]
    assert len(certificates_in(tmp_path / "n1.pem")) == 1


def test_foreign_certificates_are_not_renewed(tmp_path: Path) -> None:
    with pytest.raises(CertificateError, match="there are no certificates to renew"):
        renew_certificates(tmp_path)
    write_certificates(tmp_path, "prod", NODES)
    shutil.copy(tmp_path / "ca.pem", tmp_path / "other.pem")
    with pytest.raises(CertificateError, match=r"other\.pem: it was not issued by 'tenure certs'"):
        renew_certificates(tmp_path, new_authority=True)


def test_expiring_certificate_causes_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    made = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
    clock = [made]
    own = tmp_path / "n1.pem"
    write_certificates(tmp_path, "prod", NODES, now=made)
    files = {"peer_tls_cert": own, "peer_tls_key": tmp_path / "n1.key", "peer_tls_ca": tmp_path / "ca.pem"}
    reload = CertReload("peers", files, lambda: None, lambda: clock[0])

    def told(days: float) -> int:
        clock[0] = made + days * DAY
        reload.check()
        return sum(record.message == "a certificate expires soon or has expired" for record in caplog.records)

    assert [told(days) for days in (59, 61, 61.5, 62, 62.5)] == [0, 1, 1, 2, 2]
    (warning,) = reload.warnings()
    assert warning.startswith(f"{own} expires at 2026-04-01 00:00 UTC. Renew it")
    told(91)
    (warning,) = reload.warnings()
    assert warning.startswith(f"{own} expired at 2026-04-01 00:00 UTC: new connections with it fail. Renew it: run")
    renew_certificates(tmp_path, now=clock[0])
    reload.check()
    assert not reload.warnings()


def test_fresh_short_lived_certificate_does_not_warn(tmp_path: Path) -> None:
    now = datetime.datetime.now(datetime.UTC)
    write_certificates(tmp_path, "prod", NODES, days=3, now=now)
    validity = read_validities({"grpc_tls_cert": tmp_path / "n1.pem"})["grpc_tls_cert"]
    assert not validity.warning(now + DAY) and validity.warning(now + 2.5 * DAY)


def test_client_certificate_carries_role_and_tenant(tmp_path: Path) -> None:
    write_certificates(tmp_path, "prod", NODES, clients=CLIENTS | {"ann": ("*", "viewer")})
    for _ in range(2):
        assert uris_of(certificates_in(tmp_path / "billing.pem")[0]) == ["tenure://prod/tenant/acme/agent"]
        assert uris_of(certificates_in(tmp_path / "ann.pem")[0]) == ["tenure://prod/tenant/*/viewer"]
        renew_certificates(tmp_path, new_authority=True)
    with pytest.raises(CertificateError, match=r"What to do: move \w+\.pem and \w+\.key away"):
        write_certificates(tmp_path, "prod", {}, clients={"ann": ("*", "admin")})
    with pytest.raises(CertificateError, match="'a/b' cannot be the name of a tenant"):
        write_certificates(tmp_path, "prod", {}, clients={"bob": ("a/b", "agent")})


@pytest.mark.gate
@pytest.mark.parametrize("every_days", [1, 7, 19, 28, 30, 31])
def test_regular_renewal_precedes_the_warning_by_a_week(tmp_path: Path, every_days: int) -> None:
    start = datetime.datetime(2027, 1, 1, tzinfo=datetime.UTC)
    write_certificates(tmp_path, "prod", {"n1": ()}, now=start)
    files = {"peer_tls_cert": tmp_path / "n1.pem", "peer_tls_ca": tmp_path / "ca.pem"}
    renewed = []
    for day in range(every_days, 750, every_days):
        now = start + day * DAY
        assert all(each.ends - now > WARN_BEFORE + 7 * DAY for each in read_validities(files).values()), day
        renewed += [each.name for each in renew_certificates(tmp_path, now=now) if each.renewed]
    assert renewed.count("ca") == 2 and renewed.count("n1") < 40
