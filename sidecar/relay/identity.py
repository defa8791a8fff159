"""The identity of a relay. Its certificate names the cluster and the single tenant whose agents it serves."""

from __future__ import annotations

import re
from pathlib import Path

import grpc

from sidecar.config.settings import Settings
from sidecar.relay.cluster import KnownCluster
from sidecar.server.cert_reload import CertReload
from sidecar.tls.contexts import CertificateError, client_uris

_AGENT_URI = re.compile(r"tenure://([\w.-]+)/tenant/([\w.-]+)/agent", re.ASCII)


class Identity:
    """The relay's cluster, tenant and TLS credentials.

    ``credentials`` is None without TLS. ``renewal.check`` reloads certificate files that have changed. The constructor
    raises CertificateError if the certificate is unusable.

    Unless ``cluster_id`` is in the settings, a new certificate may name another cluster. That is how an operator moves
    a running relay to a restored cluster.
    """

    def __init__(self, settings: Settings) -> None:
        self.cluster_id = settings.cluster_id
        self.tenant = settings.agent_tenant
        self._configured_cluster_id = settings.cluster_id
        self.cluster = KnownCluster(settings.cluster_id)
        self.credentials: grpc.ChannelCredentials | None = None
        names = ("join_tls_cert", "join_tls_key", "join_tls_ca")
        configured = {name: getattr(settings, name) for name in names}
        self._files: dict[str, Path] = {name: file for name, file in configured.items() if file}
        self.renewal = CertReload("join", self._files, self._read)
        if self._files:
            self._read()
        # Without a certificate or ``agent_tenant``, serve the first tenant.
        self.tenant = self.tenant or settings.tenants[0]

    def _read(self) -> None:
        """Load the credentials, and take the cluster and tenant from the certificate. May raise CertificateError."""
        certificate, key, ca = self._files.values()
        uris = [uri for uri in client_uris(certificate, key, ca) if uri.startswith("tenure:")]
        # Agents may be able to read the relay's key, so the certificate must grant no more than the agent role.
        found = _AGENT_URI.fullmatch(uris[0]) if len(uris) == 1 else None
        named_cluster, named_tenant = found.group(1, 2) if found else ("", "")
        # An empty value accepts any name. A renewed certificate may change the cluster, but never the tenant.
        cluster_fits = self._configured_cluster_id in ("", named_cluster)
        tenant_fits = self.tenant in ("", named_tenant)
        if not (found and cluster_fits and tenant_fits):
            cluster = self.cluster_id or "CLUSTER"
            tenant = self.tenant or "TENANT"
            raise CertificateError(
                f"{certificate}: the certificate names {', '.join(uris) or 'no role'}, but this relay needs "
                f"tenure://{cluster}/tenant/{tenant}/agent. What to do: tenure certs --cluster {cluster} "
                f"--agent {tenant}/NAME"
            )
        try:
            contents = (ca.read_bytes(), key.read_bytes(), certificate.read_bytes())
        except OSError as error:
            raise CertificateError(f"{error.filename}: {error.strerror or error}") from error
        if named_cluster != self.cluster_id:
            # Forget the previous cluster's identity (rule 4 of cluster.py).
            self.cluster = KnownCluster(named_cluster)
        self.credentials = grpc.ssl_channel_credentials(*contents)
        self.tenant = named_tenant
        self.cluster_id = named_cluster
