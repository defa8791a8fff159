"""``tenure certs``, ``config check`` and ``serve``: prepare and start a sidecar."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import click

from sidecar.cli.terminal import output
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import USAGE, CliError, UsageError
from sidecar.cli.terminal.options import DEFAULT_TENANT, Json
from sidecar.cli.terminal.settings_flags import build_parser, load_settings, takes_settings

if TYPE_CHECKING:
    from sidecar.config.settings import Settings
    from sidecar.tls.contexts import CertificateExpired


def _client_option(help: str) -> Any:
    return Option(metavar="[TENANT/]NAME", help=f"{help}; repeatable.")


def certs(
    nodes: Annotated[
        list[str] | None,
        Argument("NODE[=HOST,HOST...]...", help="The nodes. One without hosts keeps those that it has."),
    ] = None,
    cluster: Annotated[str, Option("--cluster", metavar="ID", help="The cluster's id.")] = "",
    agent: Annotated[
        list[str] | None, _client_option("An agent that connects over TCP (default tenant: default)")
    ] = None,
    viewer: Annotated[list[str] | None, _client_option("A read-only client, for that tenant or for all")] = None,
    operator: Annotated[
        list[str] | None, _client_option("A client that may also stop jobs, settle outcomes and release leases")
    ] = None,
    admin: Annotated[list[str] | None, _client_option("A client with all permissions")] = None,
    out: Annotated[Path, Option("--out", help="The output directory.")] = Path("certs"),
    days: Annotated[int, Option("--days", help="Validity of node and client certificates, in days.")] = 90,
    renew: Annotated[
        bool, Option("--renew", help="Renew the certificates and the CA that expire within 70 days. Run it monthly.")
    ] = False,
    new_authority: Annotated[
        bool, Option("--new-authority", help="With --renew: replace the CA now, and all certificates that it signed.")
    ] = False,
    json: Json = False,
) -> None:
    """Create a certificate authority (CA) and a certificate for each node and client.

    Run the command again to add names, or with --renew. Certificates that last long enough are kept. Files of another
    cluster or CA are never replaced.
    """
    from sidecar.tls.contexts import CertificateError
    from sidecar.tls.issue import LOCAL_HOSTS, explaining_file_errors, renew_certificates, write_certificates
    from sidecar.tls.ownership import hosts_in

    clients = _parse_clients({"agent": agent, "viewer": viewer, "operator": operator, "admin": admin})

    has_names = bool(nodes or clients)
    if renew:
        if has_names or cluster:
            raise UsageError("--renew takes the names from the files: give none")
    elif new_authority:
        raise UsageError("--new-authority needs --renew")
    elif not has_names or not cluster:
        message = "give --cluster and at least one node or client (such as --agent), or renew existing certificates"
        raise UsageError(f"{message} with --renew")

    given_hosts = _parse_hosts(nodes or [])

    try:
        if renew:
            issued = renew_certificates(out, new_authority=new_authority, days=days)
        else:
            with explaining_file_errors(out):
                # A node without given hosts keeps those of its certificate. A new node gets the local hosts.
                hosts_of = {
                    node: given or hosts_in(out / f"{node}.pem") or LOCAL_HOSTS for node, given in given_hosts.items()
                }
            issued = write_certificates(out, cluster, hosts_of, clients=clients, days=days)
    except CertificateError as error:
        raise CliError(str(error), reason="CERTIFICATE") from error
    if renew:
        foreign = set(out.glob("*.pem")) - {each.certificate for each in issued}
        for path in sorted(foreign):
            output.line(f"tenure: warning: {path} belongs to another cluster, and was not renewed", sys.stderr)

    if json:
        output.print_json(
            [
                {"name": i.name, "certificate": str(i.certificate), "key": str(i.key), "renewed": i.renewed,
                 "expires": i.expires.isoformat()}
                for i in issued
            ]
        )  # fmt: skip
        return
    rows = ((i.name, i.certificate, i.key, f"{i.expires:%Y-%m-%d}", "made" if i.renewed else "kept") for i in issued)
    output.print_table(("name", "certificate", "key", "expires", ""), rows)
    if renew and any(i.renewed for i in issued):
        print("\nCopy the new files to their machines, in any order. Sidecars need no restart.")


def _parse_clients(words_by_role: dict[str, list[str] | None]) -> dict[str, tuple[str, str]]:
    """Parse words of the form [TENANT/]NAME. Return each client's tenant and role by its name."""
    from sidecar.tls.issue import ALL_TENANTS

    clients: dict[str, tuple[str, str]] = {}
    for role, words in words_by_role.items():
        for word in words or ():
            tenant, _, name = word.rpartition("/")
            if name in clients:
                raise UsageError(f"client {name} is named twice")
            default_tenant = DEFAULT_TENANT if role == "agent" else ALL_TENANTS
            clients[name] = (tenant or default_tenant, role)
    return clients


def _parse_hosts(words: list[str]) -> dict[str, tuple[str, ...]]:
    """Parse words of the form NODE[=HOST,HOST...]."""
    hosts_by_node = {}
    for word in words:
        node, _, hosts = word.partition("=")
        if node in hosts_by_node:
            raise UsageError(f"node {node} is named twice")
        hosts_by_node[node] = tuple(filter(None, hosts.split(",")))
    return hosts_by_node


@takes_settings
def serve(context: click.Context) -> None:
    """Run a sidecar until SIGTERM. It is a voter, with --single the only one, or with --join a non-voting relay."""
    from sidecar.cli.serve import serve

    raise SystemExit(serve(context.args))


def build_check_parser() -> argparse.ArgumentParser:
    parser = build_parser("config check", check.__doc__ or "")
    parser.add_argument("--json", action="store_true", help="print JSON, also for errors")
    return parser


@takes_settings
def check(context: click.Context) -> None:
    """Show the settings that 'tenure serve' would use and their sources, or list all configuration errors."""
    arguments = list(context.args)
    loaded = load_settings(build_check_parser(), arguments, check_only=True)
    from sidecar.config.loading import effective

    check_certificates(loaded.settings)
    _check_webhook_keys(loaded.settings)
    if loaded.settings.single:
        _check_single_data(loaded.settings)
    warnings = _check_address(loaded.settings)
    settings = effective(loaded)
    if "--json" in arguments:
        output.print_json({s.setting: {"value": s.value, "source": s.source} for s in settings})
        for warning in warnings:
            output.line(f"WARNING: {warning}", sys.stderr)
        _note_unprepared(loaded.unprepared)
        return
    output.print_table(("setting", "value", "from"), ((s.setting, s.value, s.source) for s in settings))
    from sidecar.server.sizing import describe_small_disk

    is_relay = bool(loaded.settings.join)  # A relay does not store the cluster's state.
    if not is_relay and (shortage := describe_small_disk(loaded.settings.limits, loaded.settings.data_dir)):
        output.line(f"\nWARNING: {shortage}")
    _note_unprepared(loaded.unprepared)
    for warning in warnings:
        output.line(f"\nWARNING: {warning}")
    print("\nno errors found" + (", but check the addresses above" if warnings else ""))


def _check_address(settings: Settings) -> list[str]:
    """Return warnings about what does not fit this node's address in ``peers``. Raise CliError if peers are cut off."""
    from fnmatch import fnmatch

    from sidecar.config import addresses
    from sidecar.config.values import split_address
    from sidecar.tls.ownership import hosts_in

    found = addresses.describe_stale_listeners(settings)
    if settings.grpc_tls_cert and addresses.serves_clients_as_node(settings):
        host, _ = split_address(settings.peers[settings.node_id])
        names = map(addresses.normalize_host, hosts_in(settings.grpc_tls_cert))
        if not any(fnmatch(addresses.normalize_host(host), name) for name in names):
            found.append(
                f"{settings.grpc_tls_cert} does not name {host}, so relays and clients reject it at that address. In "
                f"the CA's directory, run 'tenure certs {settings.node_id}={host} --cluster {settings.cluster_id} "
                "--out .', and copy the node's new certificate and key here"
            )
    if addresses.is_left_on_loopback(settings):
        todo = "see docs/operate/scale.md#change-an-address"
        raise CliError("\n".join(found), reason="CONFIG", status=USAGE, todo=todo)
    return found


def _note_unprepared(directories: Sequence[Path]) -> None:
    """Print a note about configured directories that are missing or not writable."""
    if directories:
        print(
            f"\nNOTE: missing here, or not writable by this user: {', '.join(map(str, directories))}.\n"
            "The systemd unit and the Compose file prepare them. Otherwise, create them for the sidecar's user.",
            file=sys.stderr,
        )


def _check_webhook_keys(settings: Settings) -> None:
    from sidecar.duties.webhook_keys import read_keys

    try:
        if settings.hooks_key is not None:
            read_keys(settings.hooks_key)
    except ValueError as error:
        raise UsageError(str(error)) from error


def check_certificates(settings: Settings) -> None:
    """Raise CliError unless the configured certificates are currently valid and match their keys and CA.

    The peer certificate must also name this node and this cluster. On a single node, an expiry is only a warning.
    """
    from sidecar.tls.contexts import CertificateError, CertificateExpired

    try:
        try:
            _check_tls_files(settings)
        except CertificateExpired as expired:
            if settings.join:
                raise
            _warn_if_single(settings, expired)
    except CertificateError as error:
        raise CliError(str(error), reason="CERTIFICATE", status=USAGE) from error


def _check_single_data(settings: Settings) -> None:
    from sidecar.consensus.ports import StoreError
    from sidecar.server import single

    try:
        single.check_data(settings)
    except (StoreError, OSError) as error:
        raise CliError(str(error), reason="CONFIG", status=USAGE) from error


def _warn_if_single(settings: Settings, expired: CertificateExpired) -> None:
    """Print a warning if the node starts despite the expiry. Otherwise raise CertificateError."""
    from sidecar.consensus.ports import StoreError
    from sidecar.server.expired_start import require_single
    from sidecar.tls.contexts import CertificateError

    try:
        require_single(settings, expired, may_be_running=True)
    except StoreError as error:
        message = f"{expired}. A single node would start, but this node's membership cannot be read: {error}"
        raise CertificateError(message) from error
    _check_tls_files(settings, ignore_dates=True)
    output.line(f"WARNING: {expired}. This single node starts, but listeners with that file stay closed.", sys.stderr)


def _check_tls_files(settings: Settings, *, ignore_dates: bool = False) -> None:
    from sidecar.tls.contexts import check_server_files, check_unexpired, peer_contexts
    from sidecar.tls.issue import check_agent_certificate

    certificate = settings.peer_tls_cert
    key = settings.peer_tls_key
    authority = settings.peer_tls_ca
    if settings.join:
        from sidecar.relay.identity import Identity

        # Loading a relay's identity checks its certificate.
        Identity(settings)
    if certificate and key and authority:
        files = (certificate, key, authority)
        peer_contexts(*files, cluster_id=settings.cluster_id, node_id=settings.node_id, ignore_dates=ignore_dates)
    if settings.grpc_tls_cert and settings.grpc_tls_key:
        check_server_files(settings.grpc_tls_cert, settings.grpc_tls_key, settings.grpc_tls_client_ca)
        if not ignore_dates:
            dated = {"grpc_tls_cert": settings.grpc_tls_cert, "grpc_tls_client_ca": settings.grpc_tls_client_ca}
            check_unexpired({name: file for name, file in dated.items() if file})
            check_agent_certificate(settings.grpc_tls_cert, settings.grpc_tls_key)
