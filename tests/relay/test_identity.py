"""A relay's settings and certificate."""

from __future__ import annotations

import pytest

from sidecar.config.loading import ConfigError, load
from sidecar.config.settings import Settings
from sidecar.relay.identity import Identity
from sidecar.tls.contexts import CertificateError
from sidecar.tls.issue import write_certificates


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ({"join": "n1=localhost:7071"}, "must be a list of host:port"),
        ({"join": "localhost"}, "must be a list of host:port"),
        ({"join": "voter.test:7071"}, "plaintext is for loopback only"),
        ({"insecure": False}, "join_tls_cert is .none.: must be given"),
        ({"peers": "n1=localhost:7070"}, "is for voters"),
        ({"operator_socket": "/tmp/operator.sock"}, "is for voters"),
        ({"agent_tenant": "*"}, "one tenant"),
    ],
)
def test_wrong_settings_are_named(flags, said, tmp_path):
    good = {"join": "localhost:7071,[::1]:7071", "insecure": True, "agent_socket": str(tmp_path / "s")}
    assert Identity(load(good).settings).tenant == "default"
    with pytest.raises(ConfigError, match=said):
        load(good | flags)


def test_relay_requires_agent_certificate_of_one_tenant(tmp_path):
    clients = {"good": ("acme", "agent"), "all": ("*", "agent"), "boss": ("acme", "operator")}
    write_certificates(tmp_path, "c", {"n1": []}, clients=clients)

    def identity(name, **settings):
        files = {"join_tls_cert": f"{name}.pem", "join_tls_key": f"{name}.key", "join_tls_ca": "ca.pem"}
        return Identity(Settings(**{key: tmp_path / file for key, file in files.items()}, **settings))

    assert identity("good").tenant == "acme"
    wrong = [("all", {}), ("boss", {}), ("n1", {}), ("good", {"agent_tenant": "b"}), ("good", {"cluster_id": "b"})]
    for name, settings in wrong:
        with pytest.raises(CertificateError, match="What to do: tenure certs"):
            identity(name, **settings)
