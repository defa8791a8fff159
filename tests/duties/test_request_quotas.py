"""Requests that a tenant's quota must never delay."""

from __future__ import annotations

from sidecar.core.commands import CloseSession, DetachSession, OpenSession, SetQuotas
from sidecar.core.kernel.results import Done, Reason, SessionOpened
from tests.support.proposing import ProposingCluster


def test_zero_request_quota_is_reversible_and_spares_cluster():
    cluster = ProposingCluster(1)
    host = cluster.proposing[cluster.leader().name]

    def ask(command):
        call = host.submit(command, timeout_ms=5_000)
        cluster.run(200)
        return call.result

    def share(tenant, *most):
        return SetQuotas(tenant=tenant, most=most, actor="ann", reason="fair")

    for tenant in ("", "other"):
        assert isinstance(ask(share(tenant, ("requests", 0))), Done)
    opening = OpenSession(tenant="other", suffix="s")
    assert "its quota of 0 changes" in ask(opening).message
    assert ask(CloseSession(tenant="other", session="s")).reason is Reason.SESSION_NOT_FOUND  # It reached the core.
    assert isinstance(ask(DetachSession(session="s", connection="c")), Done)
    for tenant in ("", "other"):
        assert isinstance(ask(share(tenant)), Done)
    assert isinstance(ask(opening), SessionOpened)
