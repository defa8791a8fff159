"""The scope of a switch (a job, a tenant or the fleet), and the requests that set, find and clear switches."""

from __future__ import annotations

from dataclasses import dataclass

import click
from click.core import ParameterSource

from sidecar.cli.terminal import calls, job_helpers
from sidecar.cli.terminal.failures import CliError, UsageError
from sidecar.cli.terminal.stubs import Channel, switch_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

# The reason is optional, so that an emergency stop is quick. 'tenure switch reason' adds it later.
NO_REASON = "(no reason given)"
RESTORE_ACTOR = "tenure backup restore"


@dataclass(frozen=True)
class Scope:
    """The jobs that a switch applies to. An empty job means the whole tenant, and an empty tenant means the fleet."""

    tenant: str
    job: str

    def __str__(self) -> str:
        if self.job:
            return f"job {self.arguments}"
        return f"tenant {self.tenant}" if self.tenant else "the fleet"

    @property
    def proto_value(self) -> switch_pb2.SwitchScope.ValueType:
        if self.job:
            return switch_pb2.SWITCH_SCOPE_JOB
        return switch_pb2.SWITCH_SCOPE_TENANT if self.tenant else switch_pb2.SWITCH_SCOPE_FLEET

    @property
    def arguments(self) -> str:
        """The command-line arguments that select this scope."""
        if self.job:
            return display.quote(f"{self.tenant}/{self.job}")
        return f"--tenant {self.tenant}" if self.tenant else "--fleet"


def has_explicit_tenant() -> bool:
    """Return whether --tenant was given on the command line, as opposed to TENURE_TENANT or the default."""
    return click.get_current_context().get_parameter_source("tenant") is ParameterSource.COMMANDLINE


def parse_scope(target: Target, job: str, fleet: bool) -> Scope:
    within_tenant = has_explicit_tenant() or bool(job)
    both = fleet and within_tenant
    neither = not fleet and not within_tenant
    if both or neither:
        raise UsageError("specify exactly one scope: JOB, --tenant TENANT, or --fleet")
    if job:
        return Scope(*job_helpers.split_name(target, job))
    return Scope("" if fleet else target.tenant, "")


def format_scope(switch: switch_pb2.Switch) -> str:
    scope = Scope(switch.tenant, switch.job)
    return f"lease {scope.arguments}" if switch.of_lease else str(scope)


def build_set_request(
    scope: Scope, mode: str, actor: str, reason: str, expiry: float | None
) -> switch_pb2.SetSwitchRequest:
    request = switch_pb2.SetSwitchRequest(
        scope=scope.proto_value, tenant=scope.tenant, job=scope.job,
        mode=switch_pb2.SwitchMode.Value(f"SWITCH_MODE_{mode}"), actor=actor, reason=reason,
        request_id=calls.new_request_id(),
    )  # fmt: skip
    if expiry is not None:
        request.expires_after_ms = round(expiry * 1_000)
    return request


def build_clear_request(switch: switch_pb2.Switch, actor: str, reason: str) -> switch_pb2.ClearSwitchRequest:
    return switch_pb2.ClearSwitchRequest(
        switch_id=switch.switch_id, tenant=switch.tenant, actor=actor, reason=reason, request_id=calls.new_request_id()
    )


async def fetch_active(target: Target, channel: Channel, tenant: str) -> list[switch_pb2.Switch]:
    """Return the active switches of the tenant, of its jobs and of the fleet. Tenant "" returns all switches."""
    found = await calls.fetch_all(target, switch_pb2.ListSwitchesRequest(), "switches", channel)
    active = [each for each in found if each.active]
    if not tenant:
        return active
    return [each for each in active if each.tenant in ("", tenant)]


def no_switch_error(what: str, tenant: str, active: list[switch_pb2.Switch]) -> CliError:
    """Build the error for a resume that finds no switch. The error lists any switches of the tenant or the fleet."""
    wider = [each for each in active if each.tenant in ("", tenant) and not each.job]
    todo = "; ".join(f"{format_scope(each)} is under switch {each.switch_id}" for each in wider)
    message = f"no switch is active for {what}"
    return CliError(message, reason="SWITCH_NOT_FOUND", todo=todo or "'tenure switch ls' lists them")
