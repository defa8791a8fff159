"""``tenure config init``: write a directory for each node, with everything that it needs to start."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from string import Template
from typing import Annotated

from tenure.version import __version__

from sidecar.cli.terminal import output
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import CliError, UsageError
from sidecar.cli.terminal.options import Json
from sidecar.text import display

TEMPLATES = Path(__file__).with_name("templates")
PEER_PORT = 7070
_NODE = re.compile(r"([^=]+)=([A-Za-z0-9][\w.-]*|\[[0-9A-Fa-f:.]+\])(?::(\d{1,5}))?", re.ASCII)


def init(
    nodes: Annotated[
        list[str],
        Argument("NODE=HOST[:PORT]...", help="Each node's address. Peers use PORT (7070), and clients the next port."),
    ],
    cluster: Annotated[str, Option("--cluster", metavar="ID", help="The cluster's id.")],
    out: Annotated[Path, Option("--out", help="The directory for the CA and the nodes' directories.")] = Path("certs"),
    json: Json = False,
) -> None:
    """Write a directory for each node: certificates, settings, a systemd unit and a Compose file.

    To add a node later, name it together with the existing nodes. Their settings are not changed.
    """
    from sidecar.config.checks import CLUSTER_SIZES
    from sidecar.config.values import ID_ALLOWED, is_id
    from sidecar.tls import issue
    from sidecar.tls.contexts import CertificateError

    addresses = _parse_nodes(nodes)
    if wrong := [name for name in (cluster, *addresses) if not is_id(name)]:
        raise UsageError(f"the id {wrong[0]!r} must be {ID_ALLOWED}")
    # An existing CA means that its cluster may be running. New nodes must join that cluster, not bootstrap a second.
    joins = os.path.lexists(out / "ca.pem")
    _reject_moves(addresses, out)
    new = _select_new(list(addresses), out, joins=joins)
    hosts = {node: host for node, (host, _) in addresses.items() if node in new}
    # An existing cluster grows one node at a time, and has one node too many during a replacement.
    allowed_sizes = range(CLUSTER_SIZES[-1] + 2) if joins else CLUSTER_SIZES
    if len(addresses) not in allowed_sizes:
        raise UsageError(f"a cluster has 1, 3, 5 or 7 nodes, not {len(addresses)}")

    peers = ",".join(f"{node}={host}:{port}" for node, (host, port) in addresses.items())
    shared = {"cluster": cluster, "peers": peers, "bootstrap": str(not joins).lower(), "version": __version__}
    try:
        issue.write_certificates(out, cluster, {node: [host.strip("[]")] for node, host in hosts.items()})
        with issue.explaining_file_errors(out):
            for node in new:
                _write_node_directory(out, node, shared | _listeners(*addresses[node]))
    except CertificateError as error:
        raise CliError(str(error), reason="CERTIFICATE") from error

    if json:
        output.print_json([{"name": node, "directory": str(out / node), "bootstrap": not joins} for node in new])
        return
    _print_install_steps(out, hosts)
    if joins:
        print(f"The settings and addresses of {', '.join(sorted(addresses.keys() - new))} were not changed.")
        print("The CA already existed, so bootstrap is off. To add a voter, see docs/operate/scale.md#add-a-voter")


def _write_node_directory(out: Path, node: str, template_values: Mapping[str, object]) -> None:
    from sidecar.tls import issue

    (out / node).mkdir()
    (out / node).chmod(0o755)
    issue.copy_to_node_directory(out, node)
    for template in TEMPLATES.iterdir():
        text = Template(template.read_text()).substitute(template_values, node=node)
        issue.write_file(out / node / template.name, text.encode(), 0o644)


def _print_install_steps(out: Path, hosts: Mapping[str, str]) -> None:
    output.line(f"Keep {out / 'ca.key'} here: it renews the certificates. Copy each node's directory to its host:")
    for node, host in hosts.items():
        source, target = map(display.quote, (f"{out / node}", f"root@{host}:/etc/tenure"))
        output.line(f"  scp -r {source} {target}")
    print("Then run one of these commands on each host:")
    print("  systemctl enable --now /etc/tenure/tenure.service")
    print("  docker compose -f /etc/tenure/compose.yaml up --detach")


def _reject_moves(addresses: Mapping[str, tuple[str, int]], out: Path) -> None:
    """Raise CliError if the settings of an existing node give it another address."""
    import tomllib

    from sidecar.config.values import parse_peers

    for node, (host, port) in addresses.items():
        file = out / node / "tenure.toml"
        try:
            written = parse_peers(tomllib.loads(file.read_text())["peers"])[node]
        except (OSError, ValueError, KeyError):
            continue  # The node is new, or its settings are kept elsewhere.
        if written.lower() != f"{host}:{port}":
            message = f"{file} gives {node} the address {written}, not {host}:{port}. Nothing was changed"
            todo = (
                "this command moves no node; see docs/operate/scale.md#change-an-address. "
                f"If {node} has already moved, correct peers in that file"
            )
            raise CliError(message, reason="FILE_EXISTS", todo=todo)


def _select_new(nodes: list[str], out: Path, *, joins: bool) -> list[str]:
    """Return the nodes that need files: all nodes, or with ``joins`` only those that have no certificate yet.

    Raise CliError if a directory would be overwritten, if no node is new, or if ``joins`` has no existing node to join.
    """
    new = list(nodes)
    if joins:
        new = [node for node in nodes if not os.path.lexists(out / f"{node}.pem")]
    taken = [node for node in new if os.path.lexists(out / node)]
    if taken or not new:
        message = f"{out} already has files of {', '.join(taken or nodes)}. Nothing was changed"
        raise CliError(message, reason="FILE_EXISTS", todo="edit the files there, or give a new cluster another --out")
    if joins and new == nodes:
        todo = "to add a node, also name the existing nodes; give a new cluster another --out"
        raise CliError(f"{out} already holds a CA. Nothing was changed", reason="FILE_EXISTS", todo=todo)
    return new


def _parse_nodes(words: Sequence[str]) -> dict[str, tuple[str, int]]:
    """Return the host and the peer port of each node. An IPv6 host keeps its brackets."""
    addresses: dict[str, tuple[str, int]] = {}
    for word in words:
        node, host, port = _parse_node(word)
        looks_like_ip = re.fullmatch(r"[\d.]+|\[.*", host)
        if looks_like_ip and not _is_ip_address(host):
            raise UsageError(f"{host} is not an IP address")
        if node in addresses:
            raise UsageError(f"node {node} is named twice")
        # Each node takes two ports: this one for peers, and the next one for clients.
        if any(host == other and abs(port - taken) < 2 for other, taken in addresses.values()):
            raise UsageError(f"{node} needs the ports {port} and {port + 1} of {host}, but another node uses one")
        addresses[node] = host, port
    return addresses


def _parse_node(word: str) -> tuple[str, str, int]:
    """Split ``NODE=HOST[:PORT]`` into its parts."""
    if found := _NODE.fullmatch(word):
        node, host, given_port = found.groups()
        port = int(given_port or PEER_PORT)
        if 0 < port < 65_535:
            return node, host.lower(), port
    raise UsageError(f"{word!r} must be like n1=host, n1=10.0.0.1:7070 or n1=[fd00::1]")


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def _listeners(host: str, port: int) -> dict[str, str]:
    """Return the settings for the addresses on which a node listens. A host name becomes all interfaces."""
    peer_line = "# The node listens for peers at its own address in peers."
    # Many hosts resolve their own name to a loopback address, which no peer can reach.
    if host != "localhost" and not _is_ip_address(host):
        host = "0.0.0.0"
        peer_line = f'peer_listen = "{host}:{port}"'
    return {"peer_listen": peer_line, "grpc_listen": f"{host}:{port + 1}"}
