"""``python -m sidecar.certs_job PLAN``: creates and renews a cluster's certificates in Kubernetes Secrets.

The Helm chart runs this job at each installation and once a day. The chart creates the Secrets empty, so the job only
needs permission to read and update them. Each Secret gets the same keys that cert-manager would write.

Each certificate belongs to a tenant's agents or, if it has no tenant, a voter.
"""

from __future__ import annotations

import datetime
import os
import ssl
import sys
import tempfile
from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

import msgspec
from cryptography import x509

from sidecar.tls import issue
from sidecar.tls.contexts import WARN_BEFORE, CertificateError, identity_uri
from sidecar.tls.https import https_context
from sidecar.tls.ownership import SUBJECT_PREFIX, load_certificates, signed_by, uris_of

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 30
# Renew before sidecars and alerts start to warn, so a warning means that this job has been failing for days.
RENEW_BEFORE = WARN_BEFORE + datetime.timedelta(days=10)
AUTHORITY_FILES = ("ca.pem", "ca.key", ".links")

Secret = dict[str, Any]


class Holder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The owner of a certificate: a voter (with ``hosts``) or a tenant's agents (with ``tenant``)."""

    name: str
    namespace: str
    secret: str
    hosts: tuple[str, ...] = ()
    tenant: str = ""


class Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cluster: str
    namespace: str
    authority: str
    holders: list[Holder]


class Secrets:
    """Reads and updates Secrets as this pod's service account. Every failure raises CertificateError."""

    def __init__(self, host: str, port: int, account: Path) -> None:
        self._host = host
        self._port = port
        self._account = account

    def read(self, namespace: str, name: str) -> Secret:
        return self._call("GET", namespace, name, None)

    def update(self, secret: Secret, files: Mapping[str, Path]) -> bool:
        """Store the files in the Secret, and return True if it changed.

        Kubernetes rejects the update if another job has written the Secret since it was read.
        """
        data = {key: b64encode(file.read_bytes()).decode() for key, file in files.items()}
        if data == secret.get("data"):
            return False
        about = secret["metadata"]
        self._call("PUT", about["namespace"], about["name"], msgspec.json.encode(secret | {"data": data}))
        return True

    def _call(self, method: str, namespace: str, name: str, body: bytes | None) -> Secret:
        try:
            context = https_context(self._account / "ca.crt")
            token = (self._account / "token").read_text().strip()
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            with closing(HTTPSConnection(self._host, self._port, timeout=TIMEOUT_S, context=context)) as connection:
                connection.request(method, f"/api/v1/namespaces/{namespace}/secrets/{name}", body, headers)
                response = connection.getresponse()
                answer = response.read()
        except ssl.SSLCertVerificationError as error:
            raise CertificateError(
                f"cannot call Kubernetes at {self._host}, port {self._port}: {error}. What to do: check that the API "
                f"server's certificate is valid for that address, and signed by {self._account / 'ca.crt'}"
            ) from error
        except (OSError, HTTPException) as error:
            raise CertificateError(
                f"cannot call Kubernetes at {self._host}, port {self._port}: {error}. What to do: check that this pod "
                f"has its service account's token, and that network policies let it reach the API server"
            ) from error
        if response.status != HTTPStatus.OK:
            is_transient = response.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
            remedy = "run this job again" if is_transient else "reapply the chart to restore the Secret and Role"
            raise CertificateError(
                f"Secret {namespace}/{name}: Kubernetes answers {method} with {response.status} {response.reason}. "
                f"What to do: {remedy}"
            )
        return msgspec.json.decode(answer, type=Secret)


def renew(plan: Plan, secrets: Secrets, directory: Path, now: datetime.datetime) -> list[str]:
    """Bring all Secrets up to date, working in the empty directory ``directory``. Return a report line per holder."""
    authority = secrets.read(plan.namespace, plan.authority)
    _check_own(authority, "ca.pem", plan.cluster)
    if authority.get("data"):
        for name in AUTHORITY_FILES:
            (directory / name).write_bytes(_content(authority, name))

    found, failures = _fetch_certificates(plan, secrets, directory, now)
    issued = _issue(plan, directory, now)
    # Store the CA first, so that no certificate is ever in use whose signing key was not saved.
    secrets.update(authority, {name: directory / name for name in AUTHORITY_FILES})

    lines = []
    for holder, secret in found.items():
        made = issued[holder.name]
        files = {"ca.crt": directory / "ca.pem", "tls.crt": made.certificate, "tls.key": made.key}
        try:
            done = "written" if secrets.update(secret, files) else "kept"
            lines.append(f"{holder.namespace}/{holder.secret}: {done}, valid until {made.expires:%Y-%m-%d}")
        except CertificateError as error:
            failures.append(str(error))
    if failures:
        raise CertificateError("\n".join(lines + failures))
    return lines


def _fetch_certificates(
    plan: Plan, secrets: Secrets, directory: Path, now: datetime.datetime
) -> tuple[dict[Holder, Secret], list[str]]:
    """Copy the holders' certificates to ``directory``. Return the usable Secrets, and an error for each other one."""
    found = {}
    failures = []
    signers = load_certificates(directory / "ca.pem")
    for holder in plan.holders:
        try:
            secret = secrets.read(holder.namespace, holder.secret)
            _check_own(secret, "tls.crt", plan.cluster)
        except CertificateError as error:  # One deleted namespace must not block the other renewals.
            failures.append(str(error))
            continue
        found[holder] = secret
        # Only certificates that can be kept are copied, because _issue creates the missing ones.
        if _still_good(_content(secret, "tls.crt"), plan.cluster, holder, signers, now):
            (directory / f"{holder.name}.pem").write_bytes(_content(secret, "tls.crt"))
            (directory / f"{holder.name}.key").write_bytes(_content(secret, "tls.key"))
    return found, failures


def _issue(plan: Plan, directory: Path, now: datetime.datetime) -> dict[str, issue.Issued]:
    """Create the certificates that ``directory`` lacks, and return all by name. Replace a CA that expires soon."""
    voters = {holder.name: holder.hosts for holder in plan.holders if not holder.tenant}
    agents = {holder.name: (holder.tenant, "agent") for holder in plan.holders if holder.tenant}
    issued = issue.write_certificates(directory, plan.cluster, voters, clients=agents, now=now)
    authority = issued[0]
    if authority.expires - now <= RENEW_BEFORE:
        issued = issue.renew_certificates(directory, new_authority=True, now=now)
    return {each.name: each for each in issued}


def _content(secret: Secret, key: str) -> bytes:
    return b64decode(secret.get("data", {}).get(key) or "")


def _check_own(secret: Secret, key: str, cluster: str) -> None:
    """Raise CertificateError unless the Secret is empty, or ``key`` holds a certificate of this cluster."""
    if not any(secret.get("data", {}).values()):
        return
    with suppress(ValueError, x509.ExtensionNotFound):
        certificate = x509.load_pem_x509_certificate(_content(secret, key))
        is_from_own_ca = [each.value for each in certificate.issuer] == [SUBJECT_PREFIX + cluster]
        if is_from_own_ca:
            return
        if any(uri.startswith(f"tenure://{cluster}/") for uri in uris_of(certificate)):  # from cert-manager
            return
    about = secret["metadata"]
    raise CertificateError(
        f"Secret {about['namespace']}/{about['name']}: it holds something other than a certificate of the cluster "
        f"{cluster}, and was not changed. What to do: correct clusterId. If nothing needs the Secret's content, delete "
        "the Secret and reapply the chart"
    )


def _still_good(
    pem: bytes, cluster: str, holder: Holder, signers: list[x509.Certificate], now: datetime.datetime
) -> bool:
    """Return whether a certificate can be kept: a known CA signed it for ``holder``, and it does not expire soon."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
    except ValueError:
        return False
    if not any(signed_by(certificate, signer) for signer in signers):
        return False
    uri = issue.role_uri(cluster, holder.tenant, "agent") if holder.tenant else identity_uri(cluster, holder.name)
    return uris_of(certificate) == [uri] and certificate.not_valid_after_utc - now > RENEW_BEFORE


def main() -> None:
    try:
        plan = msgspec.json.decode("".join(sys.argv[1:]), type=Plan)
        secrets = Secrets(os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"]), ACCOUNT)
    except (msgspec.DecodeError, KeyError) as error:
        sys.exit(f"this job needs a pod and the plan from the Helm chart ({error}). Elsewhere, use 'tenure certs'")
    try:
        with tempfile.TemporaryDirectory() as directory:
            lines = renew(plan, secrets, Path(directory), datetime.datetime.now(datetime.UTC))
    except CertificateError as error:
        sys.exit(str(error))
    sys.stdout.write("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
