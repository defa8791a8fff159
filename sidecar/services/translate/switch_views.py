"""Converts switches to API messages."""

from __future__ import annotations

from tenure.v1 import session_pb2, switch_pb2

from sidecar.core.coordination.switches import Switch
from sidecar.core.coordinator.coordinator import Coordinator

# An agent receives SWITCHES_SENT_IN_FULL_MAX switches in full, and only the essentials of the others. SWITCH_BYTES_MAX
# holds the default limit of 10,000 switches, even with the longest names and reasons.
SWITCH_BYTES_MAX = 2_500_000
SWITCHES_SENT_IN_FULL_MAX = 500


def switches_changed(machine: Coordinator, tenant: str, now_ms: int) -> session_pb2.SwitchesChanged:
    """List the active switches that affect a tenant, widest scope and strongest mode first.

    If the list gets too large, its last switch is widened to the whole tenant, so that it covers the omitted ones.
    Otherwise a client would consider their jobs active.
    """
    rows = sorted(machine.switches_concerning(tenant), key=lambda row: (bool(row.job), -row.mode, row.job))
    shown = list[switch_pb2.Switch]()
    size = 0
    for index, row in enumerate(rows):
        switch = switch_message(machine, row, now_ms) if index < SWITCHES_SENT_IN_FULL_MAX else _brief_switch(row)
        shown.append(switch)
        size += switch.ByteSize()
        if size > SWITCH_BYTES_MAX:
            switch.scope = switch_pb2.SWITCH_SCOPE_TENANT
            switch.job = ""
            switch.actor = "the sidecar"
            switch.reason = f"{len(rows) - index} job switches do not fit in the list for agents; clear some"
            break
    return session_pb2.SwitchesChanged(switches=shown, kill_epoch=machine.kill_epoch, feature_level=machine.level)


def switch_message(machine: Coordinator, row: Switch, now_ms: int, runs_left: int = 0) -> switch_pb2.Switch:
    if not row.tenant:
        scope = switch_pb2.SWITCH_SCOPE_FLEET
    elif row.job:
        scope = switch_pb2.SWITCH_SCOPE_JOB
    else:
        scope = switch_pb2.SWITCH_SCOPE_TENANT
    return switch_pb2.Switch(
        switch_id=row.switch,
        scope=scope,
        tenant=row.tenant,
        job=row.job,
        mode=switch_pb2.SwitchMode.ValueType(row.mode),
        actor=row.actor,
        reason=row.reason,
        set_wall_ms=row.set_wall_ms,
        # A switch can be past its expiry time before the cluster has ended it. Report 1 ms in that case, because 0
        # would mean that the switch never expires.
        remaining_ms=max(1, row.expires_ms - now_ms) if row.expires_ms and not row.ended_ms else 0,
        kill_epoch=row.kill_epoch,
        active=not row.ended_ms,
        end_cause=row.end_cause,
        end_actor=row.end_actor,
        end_identity=row.end_identity,
        end_reason=row.end_reason,
        ended_wall_ms=row.ended_wall_ms,
        runs_at_set=row.runs_at_set,
        runs_ended=row.runs_ended,
        runs_unacknowledged=row.runs_unacknowledged,
        effect_ms=row.effect_ms,
        suppressed=row.suppressed,
        cancelled=row.cancelled,
        runs_left=runs_left,
        of_lease=row.of_lease and not machine.has_job(row.tenant, row.job),
        identity=row.identity,
    )


def _brief_switch(row: Switch) -> switch_pb2.Switch:
    """Build the fields of a job's active switch that a client needs to obey it."""
    scope = switch_pb2.SWITCH_SCOPE_JOB
    mode = switch_pb2.SwitchMode.ValueType(row.mode)
    return switch_pb2.Switch(
        switch_id=row.switch, scope=scope, job=row.job, mode=mode, set_wall_ms=row.set_wall_ms, active=True
    )
