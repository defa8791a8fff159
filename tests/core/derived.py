"""A machine's derived state must equal that of a fresh machine with the same tables."""

from __future__ import annotations

from sidecar.core.jobs.runs.scope_index import ScopeIndex
from sidecar.core.machine import Machine
from tests.core.invariants import check_occurrences


def restored(machine: Machine) -> Machine:
    again = Machine()
    again.restore(b"".join(machine.capture().encode()))
    return again


def check_derived(machine: Machine) -> None:
    check_occurrences(machine)
    again = restored(machine)
    assert derived(machine) == derived(again)
    assert again.digest() == machine.digest()
    assert again.next_deadline_ms() == machine.next_deadline_ms()
    assert again.counts() == machine.counts()


def derived(machine: Machine) -> dict[str, object]:
    sessions = machine._sessions
    leases = machine._leases
    space = machine._steps._space
    records = machine._records
    requests = machine._requests
    switches = machine._switches
    scope = machine._context.part(ScopeIndex)
    return {
        "unconfirmed costs": machine.run_costs._unconfirmed,
        "session order": list(sessions._order),
        "used by tenants": {kind: dict(sorted(usage.used.items())) for kind, usage in machine.usage.items()},
        "results by tenant": dict(sorted((+requests.used).items())),
        "outboxes": {tenant: list(rows.values()) for tenant, rows in sorted(machine.outboxes.items())},
        "repeated": machine._notifier._repeated,
        "alerts by target": {key: list(rows.values()) for key, rows in machine.open_alerts.items()},
        "alerts by source": {key: list(rows.values()) for key, rows in machine._notifier.alerts._by_source.items()},
        "shared alerts": machine._notifier.alerts._members,
        "totals": {kind: usage.total for kind, usage in machine.usage.items()},
        "lines": dict(sorted(leases._queues.items())),
        "held": {session: sorted(held.items()) for session, held in sorted(leases.held.items())},
        "waits": {session: sorted(waits) for session, waits in sorted(leases._waits.items())},
        "lease order": list(leases._order),
        "record order": {state: list(order) for state, order in records._order.items()},
        "running": {session: sorted(running) for session, running in sorted(records._running.items())},
        "retained": records.retained,
        "effects": [
            {key: sorted(found) for key, found in each.items()}
            for each in (records._effects, records._doubts, records._decorated, records._path_holds)
        ],
        "job scope": (scope._by_scope, scope._scopes, scope._borrowers),
        "claims": (machine._actions.claims._by_scope, machine._actions.claims._scopes),
        "step space": (space._groups, space._sizes, space._unfinished.used),
        "evictable steps": [{key: list(each[key]) for key in each} for each in (space._by_age, space._by_size)],
        "agenda": sorted(machine._context.agenda._deadlines._armed),
        "expiries": sorted(records.expiries._armed),
        "request queue": list(requests._queue),
        "switches in force": {tenant: sorted(rows.items()) for tenant, rows in sorted(switches._active.items())},
        "ended switches": list(switches._ended),
        "switch numbers": list(switches._numbers),
        "kills": sorted(switches._kills.items()),
        "jobs": derived_of_jobs(machine),
        "tokens": sorted(machine._tokens._by_digest),
        "changes": {room: list(numbers) for room, numbers in sorted(machine._audit._partitions.items()) if numbers},
        "changes' things": {room: count for room, count in sorted(machine._audit._used.items()) if count},
        "fullest of changes": (list(machine._audit._by_size), machine._audit._total),
        "operations": {session: sorted(found) for session, found in sorted(requests._operations.items())},
    }


def derived_of_jobs(machine: Machine) -> dict[str, object]:
    jobs = machine._jobs
    occurrences = machine._occurrences
    runs = machine._runs
    indexes = {
        key: (
            index.order,
            index.scheduled,
            index.history,
            {state: positions for state, positions in index.undone.items() if positions},
            {state: positions for state, positions in index.counted.items() if positions},
            (sorted(index.special), index.backlog.groups, index.held_since),
            (index.running, [sweep.saved(key) for sweep in index.backlog.sweeps]),
            sorted(index.ready.items()),
        )
        for key, index in sorted(occurrences.by_job.items())
    }
    return {
        "order": list(jobs._order),
        "due": list(jobs._due),
        "over": list(jobs._over),
        "expected": sorted(jobs.expected),
        "large results": {tenant: list(large) for tenant, large in occurrences._large.items() if large},
        "waiting definitions": sorted(machine._definitions._waiting),
        "due of tenants": {tenant: list(due) for tenant, due in sorted(jobs._due_of.items())},
        "indexes of jobs": indexes,
        "line order": list(occurrences.job_order),
        "ready": list(occurrences.ready_order),
        "open": sorted(occurrences.open),
        "held": (list(occurrences.held_order), {key: index.held for key, index in occurrences.by_job.items()}),
        "approval order": {scope: list(order) for scope, order in occurrences.approval_order.items()},
        "sweeps": (occurrences._ending_requests, occurrences.swept_budgets),
        "audit numbers": machine._audit._numbers,
        "pending": (occurrences.pending, occurrences.history_rows),
        "expiries": sorted(occurrences.expiries._armed),
        "expiries of tenants": sorted(key for each in occurrences._expiries_of.values() for key in each._armed),
        "runs of sessions": dict(sorted(runs.by_session.items())),
        "runs of jobs": dict(sorted(runs._by_job.items())),
        "runs of tenants": dict(sorted(runs.by_tenant.items())),
        "busy": dict(sorted(machine._workers._busy.items())),
        "groups": {
            key: sorted(group.members)
            for key, group in sorted(machine._workers.assignment.groups.table.items())
            if group.members  # others are kept for sessions that poll
        },
        "set aside": (occurrences.by_approval, occurrences.budget_waiters),
        "actions": (
            machine._actions.by_approval,
            {key: list(rows.values()) for key, rows in machine._actions._open.items()},
        ),
        "run costs": [
            {key: sorted(runs) for key, runs in each.items()}
            for each in (machine.run_costs._retired, machine.run_costs._of_occurrence)
        ],
        "order of run costs": list(machine.run_costs._order),
        "rankings of run costs": {key: list(each) for key, each in machine.run_costs._rankings.items()},
        "retired runs": list(machine.run_costs._retired_order),
        "reserved": machine.budgets._reserved,
        "budgets to look at": (machine.budgets.changed, machine.budgets.renewed),
        "held back": machine._starts.held_back,
    }
