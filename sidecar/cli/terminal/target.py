"""The sidecar that a command calls: opening a channel to it, and reporting slow or failed connections."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from sidecar.cli.terminal import old_clusters, output
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.failures import UNREACHABLE, CliError, UsageError
from sidecar.cli.terminal.options import (
    DEFAULT_ADDRESS,
    DEFAULT_TENANT,
    DEFAULT_TIMEOUT_S,
    Address,
    Json,
    Output,
    OutputFormat,
    Tenant,
    Timeout,
    local_sidecar,
)
from sidecar.cli.terminal.output import Table
from sidecar.cli.terminal.stubs import cluster_pb2, find_rpc
from sidecar.text import display
from sidecar.text.shell import Shell

if TYPE_CHECKING:
    import grpc
    import grpc.aio
    from tenure._session.connection.addresses import Address as SidecarAddress

NOTICE_AFTER_S = 1.0  # wait this long before printing a "waiting" notice
READY_TIMEOUT_S = 1.0  # timeout of the readiness check when there are several addresses
CONNECTION_OPTIONS = ("address", "tls_ca", "tls_cert", "tls_key")

# Environment variables that the CLI, the client and agents read. The sidecar's settings are slow to import, so they are
# consulted only for TENURE_ variables that are not in this set.
VARIABLES = frozenset(
    f"TENURE_{name}"
    for name in (
        "ADDRESS", "TENANT", "ACTOR", "TLS_CA", "TLS_CERT", "TLS_KEY", "TOKEN", "PAGE", "LEASE", "FENCING_TOKEN",
        "AGENT", "LOG", "CONFIG", "RUN_ID", "JOB", "DUE", "DUE_MS", "ATTEMPT", "IDEMPOTENCY_KEY", "DEADLINE_MS",
        "TRACEPARENT", "CHECKPOINT_FILE", "RESULT_FILE",
    )
)  # fmt: skip

TlsCa = Annotated[
    Path | None,
    Option("--tls-ca", envvar="TENURE_TLS_CA", help="CA certificate that verifies the sidecar, for host:port."),
]
TlsCert = Annotated[
    Path | None, Option("--tls-cert", envvar="TENURE_TLS_CERT", help="Client certificate, for host:port.")
]
TlsKey = Annotated[Path | None, Option("--tls-key", envvar="TENURE_TLS_KEY", help="Key of the client certificate.")]
Stale = Annotated[
    bool, Option("--stale", help="Without a majority, accept the node's last known state: exit status 0, and JSON.")
]


@dataclass(frozen=True)
class Target:
    """The address, credentials and output format of a command. Each field is an option of every ``calling`` command."""

    # True for any machine-readable output, including -o yaml.
    json: Json = False
    output: Output = OutputFormat.TEXT
    address: Address = DEFAULT_ADDRESS
    tenant: Tenant = DEFAULT_TENANT
    timeout: Timeout = DEFAULT_TIMEOUT_S
    tls_ca: TlsCa = None
    tls_cert: TlsCert = None
    tls_key: TlsKey = None
    stale: Stale = False

    @property
    def connection_flags(self) -> str:
        """The flags that a command pasted into the same shell needs to reach the same sidecar."""
        flags = ""
        for name in CONNECTION_OPTIONS:
            default = os.environ.get(f"TENURE_{name.upper()}")
            if not default and name == "address":
                default = local_sidecar()
            value = str(getattr(self, name) or "")
            if value and value != default:
                flags += f" --{name.replace('_', '-')} {display.quote(value)}"
        return flags

    @property
    def implicit_cluster(self) -> str:
        """The cluster's description, if the user may not expect that cluster (see dev_cluster.py)."""
        return ""

    @property
    def shell(self) -> Shell:
        return Shell(os.environ.get("TENURE_TENANT") or DEFAULT_TENANT, self.connection_flags)

    def tenant_flag(self, tenant: str = "") -> str:
        """Return the --tenant flag for a command that the user will paste into the same shell.

        ``tenant`` defaults to this target's tenant. Return "" if the shell would select that tenant anyway.
        """
        return self.shell.tenant_flag(tenant or self.tenant)

    def print(self, value: Any) -> None:
        """Print ``value`` as JSON, or as YAML with -o yaml."""
        if self.output is OutputFormat.YAML:
            output.print_yaml(value)
        else:
            output.print_json(value)

    def table(self, headings: Sequence[str], extra: Sequence[str]) -> Table:
        return Table(headings, extra=extra, wide=self.output is OutputFormat.WIDE)

    def print_table(self, headings: Sequence[str], rows: Iterable[Sequence[object]], **how: Any) -> None:
        """Print a table, with all columns if -o wide was given. See ``output.print_table``."""
        output.print_table(headings, rows, wide=self.output is OutputFormat.WIDE, **how)

    @asynccontextmanager
    async def channel(self, *, ready: bool = True) -> AsyncIterator[grpc.aio.Channel]:
        """Open a channel to the sidecar. Raise ConnectError if no address accepts connections.

        With several addresses, use the first sidecar that is ready, or the first that listens if none is ready. Pass
        ``ready=False`` to skip the readiness check, for commands that inspect one particular sidecar.

        Raise CliError if the cluster is too old for the current command (see old_clusters.py).
        """
        from tenure._session.connection import addresses

        credentials = self.credentials()
        try:
            candidates = addresses.parse_addresses(self.address)
            addresses.require_protected(candidates, credentials, insecure=False)
        except ValueError as error:
            raise UsageError(str(error)) from error

        chosen = await self._choose_address(candidates, credentials, prefer_ready=ready and len(candidates) > 1)

        async with addresses.open_channel(chosen, credentials) as opened:
            with self.notice_if_slow(str(chosen), self.timeout):
                await self._wait_until_connected(opened, str(chosen))
            await old_clusters.check(opened, self.timeout)
            yield opened

    async def _choose_address(
        self, candidates: Sequence[SidecarAddress], credentials: grpc.ChannelCredentials | None, *, prefer_ready: bool
    ) -> SidecarAddress:
        from tenure._base.errors import ConnectError

        problems = []
        not_ready = []
        async with aclosing(self._probe_in_turn(candidates)) as results:
            async for candidate, problem in results:
                if problem:
                    problems.append(problem)
                elif prefer_ready and not await self._is_ready(candidate, credentials):
                    not_ready.append(candidate)
                else:
                    return candidate
        if not_ready:
            return not_ready[0]
        raise ConnectError("; ".join(problems))

    async def _probe_in_turn(self, candidates: Sequence[SidecarAddress]) -> AsyncGenerator[tuple[SidecarAddress, str]]:
        """Yield each resolved address, with the problem if nothing listens. A slow probe continues beside the next."""
        from tenure._session.connection import addresses

        async def probe(candidate: SidecarAddress) -> tuple[SidecarAddress, str]:
            with self.notice_if_slow(str(candidate), self.timeout):
                found = await addresses.probe(candidate, self.timeout)
            return replace(candidate, found_at=found.found_at), found.problem

        waiting = list(candidates)
        probes: list[asyncio.Task[tuple[SidecarAddress, str]]] = []
        try:
            while waiting or probes:
                if waiting:
                    probes.append(asyncio.create_task(probe(waiting.pop(0))))
                await asyncio.wait(probes, timeout=READY_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
                for task in [each for each in probes if each.done()]:
                    probes.remove(task)
                    yield task.result()
        finally:
            for task in probes:
                task.cancel()

    async def _is_ready(self, address: SidecarAddress, credentials: grpc.ChannelCredentials | None) -> bool:
        """Return whether the sidecar at ``address`` is ready. If it is not, tell the user that it is skipped."""
        import grpc
        from tenure._session.connection import addresses

        try:
            async with asyncio.timeout(READY_TIMEOUT_S), addresses.open_channel(address, credentials) as opened:
                request = cluster_pb2.GetStatusRequest()
                status = await find_rpc(opened, request)(request, timeout=READY_TIMEOUT_S)
                why = "" if status.ready else f"it is not ready: {status.not_ready_reason}"
        except (TimeoutError, grpc.RpcError):
            why = "no response"
        if why:
            self.print_notice(f"tenure: skipping the sidecar at {address} ({why})")
        return not why

    @contextmanager
    def notice_if_slow(self, address: str, limit_s: float) -> Iterator[None]:
        """Print a "waiting" notice if the ``with`` block takes more than a second.

        The notice is also printed to pipes, so that it appears in the log of a hung script. --json suppresses it.
        """
        notice = f"tenure: waiting for the sidecar at {address} (up to {limit_s:g} s)"
        timer = asyncio.get_running_loop().call_later(NOTICE_AFTER_S, self.print_notice, notice)
        try:
            yield
        finally:
            timer.cancel()

    async def warn_if_unreachable(self) -> None:
        """Print a notice if no address accepts connections. Use this in commands that wait for a sidecar forever."""
        from tenure._session.connection import addresses

        candidates = addresses.parse_addresses(self.address)
        found = await asyncio.gather(*(addresses.probe(candidate, NOTICE_AFTER_S) for candidate in candidates))
        if not any(each.listening for each in found):
            problems = "; ".join(each.problem for each in found)
            self.print_notice(f"tenure: waiting for the sidecar at {self.address} (no timeout): {problems}")

    def print_notice(self, notice: str) -> None:
        """Print a notice to standard error, unless the output is machine-readable."""
        if not self.json:
            output.line(notice, sys.stderr)
            sys.stderr.flush()

    def check_variables(self, defaulted: Sequence[str]) -> None:
        """Warn about unknown TENURE_ variables. Reject one that may be meant for an option in ``defaulted``."""
        names = {name.upper() for name in os.environ if name.upper().startswith("TENURE_")}
        # Skip the check in a sidecar's own environment, which TENURE_NODE_ID identifies. There, 'tenure serve' already
        # rejects unknown variables.
        if names <= VARIABLES or "TENURE_NODE_ID" in names:
            return
        from difflib import get_close_matches

        from sidecar.config.loading import unknown_variables
        from sidecar.config.settings import variable

        for problem in unknown_variables(os.environ):
            message = f"{variable(problem.setting)} is set, but {problem.allowed}"
            if meant := get_close_matches(problem.setting, defaulted, 1, cutoff=0.7):
                todo = f"correct it, or pass --{meant[0]}. Otherwise the command would act on the default {meant[0]}"
                raise UsageError(message, todo=todo)
            self.print_notice(f"tenure: warning: {message}")

    async def _wait_until_connected(self, channel: grpc.aio.Channel, address: str) -> None:
        """Wait until the channel is connected.

        Call this before sending any request. If the handshake then fails, the command can report that nothing was done,
        rather than an unknown outcome.
        """
        from grpc import ChannelConnectivity as State

        # A full listener closes new connections until it has dropped its silent ones. Over TCP, a failure more likely
        # means a wrong certificate, which no wait can cure.
        is_socket = address.startswith("unix:")
        final_states = (State.READY,) if is_socket else (State.READY, State.TRANSIENT_FAILURE)
        try:
            async with asyncio.timeout(self.timeout):
                state = channel.get_state(try_to_connect=True)
                while state not in final_states:
                    await channel.wait_for_state_change(state)
                    state = channel.get_state()
        except TimeoutError:
            state = State.TRANSIENT_FAILURE
        if state is not State.READY:
            raise CliError(
                f"{address}: the address is listening, but the handshake failed or timed out",
                reason="NO_CONNECTION",
                status=UNREACHABLE,
                todo="for host:port, pass --tls-ca, plus --tls-cert and --tls-key if a client certificate is required. "
                "If the sidecar's log says that it is short of connections, use its operator socket",
            )

    def credentials(self) -> grpc.ChannelCredentials | None:
        """Return TLS credentials for a TCP address, or None without a CA. Only loopback may use plain text."""
        import grpc

        is_half_a_pair = (self.tls_cert is None) != (self.tls_key is None)
        lacks_ca = self.tls_cert and not self.tls_ca
        if is_half_a_pair or lacks_ca:
            raise UsageError("--tls-cert, --tls-key and --tls-ca go together")
        if self.tls_ca is None:
            return None
        return grpc.ssl_channel_credentials(read_file(self.tls_ca), read_file(self.tls_key), read_file(self.tls_cert))


def read_file(path: Path | None) -> bytes | None:
    if path is None:
        return None
    try:
        return path.read_bytes()
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from error
