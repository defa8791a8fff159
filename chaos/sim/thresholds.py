"""Lowers the core's thresholds for one run, so that a small state takes the code paths of a large one.

A threshold is a size or an age beyond which the core does something else: it evicts, shortens, rejects or defers. Its
name is its path in ``sidecar.core``. tests/chaos/sim/test_thresholds.py fails for a number in the core that is not
classified, and for a threshold that nothing crosses.

.. code-block:: python

    with thresholds.applied(thresholds.draw(seed)):
        ...  # create and use every machine in here
"""

from __future__ import annotations

import importlib.util
import random
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

# The module constants, each with the highest value that a seed draws.
CONSTANTS = {
    "coordination.election_balance.IDLE_MS": 1_500,
    "coordination.election_balance.ROUND_MS": 300,
    "coordination.election_balance.SETTLED_MS": 5_000,
    "coordination.election_checkpoints.BYTES_MAX": 300,
    "coordination.election_checkpoints.BYTES_PER_TENANT_MAX": 200,
    "coordination.election_health.FAILING_TERMS": 2,
    "coordination.election_health.GAP_RECOVERY_MAX_MS": 5_000,
    "coordination.election_health.NO_LEADER_ALERT_MS": 5_000,
    "coordination.election_health.NO_LEADER_MS": 2_000,
    "coordination.election_health.RECOVERY_MAX_MS": 5_000,
    "coordination.election_health.RECOVERY_MIN_MS": 2_000,
    "coordination.election_health.REMEMBERED_MS": 10_000,
    "coordination.elections.ELECTIONS_MAX": 3,
    "coordination.elections.ELECTIONS_PER_TENANT_MAX": 2,
    "coordination.elections.HAND_OVER_MS": 5_000,
    "coordination.elections.SMALL_CHECKPOINT_BYTES": 10,
    "coordination.elections.TERMS_MAX": 3,
    "coordination.families.FAILURES_COUNT_MS": 8_000,
    "coordination.families.FAMILY_MIN": 8,
    "coordination.leases.OFFER_MS": 5_000,
    "coordination.records.FORGOTTEN_PER_REQUEST_MAX": 2,
    "coordination.records.FORGOTTEN_PER_TICK_MAX": 3,
    "coordination.records.PAST_DOUBTS_MAX": 2,
    "coordination.switches.ENDED_MAX": 4,
    "coordination.tenants.BUILT_IN_QUOTAS.tokens": 6,
    "coordination.tenants.FIXED_LIMITS.tokens_max": 8,
    "coordination.tenants.RANKS_MAX": 2,
    "extensions.access.audit.AGENT_PARTITION_MAX": 5,
    "extensions.access.audit.ALL_PARTITIONS_MAX": 20,
    "extensions.access.audit.DEFINITIONS_PARTITION_MAX": 5,
    "extensions.access.audit.DELETION_AGE_MS": 5_000,
    "extensions.access.audit.PEOPLE_PARTITION_MAX": 8,
    "extensions.access.audit.REJECTED_OBJECTS_MAX": 2,
    "extensions.access.tokens.ENDED_MAX": 2,
    "extensions.access.tokens.TOKENS_MAX": 6,
    "extensions.approvals.actions.ACTIONS_MAX": 6,
    "extensions.approvals.actions.AUDITED_BYTES_MAX": 10,
    "extensions.approvals.actions.FULL_REASONS_MAX": 2,
    "extensions.approvals.actions.NOTIFIED_MAX": 2,
    "extensions.approvals.actions.SHORT_REASON_BYTES": 10,
    "extensions.approvals.approvals.LINKS_MAX": 2,
    "extensions.approvals.changes.PATTERNS_MAX": 2,
    "extensions.budgets.budgets.BUDGETS_MAX": 4,
    "extensions.budgets.budgets.RENEWALS_MAX": 2,
    "extensions.budgets.budgets.REVISIONS_MAX": 3,
    "extensions.budgets.estimates.RECENT_MAX": 3,
    "extensions.budgets.run_costs.RETIRED_MAX": 8,
    "extensions.budgets.run_costs.RETIRED_MS": 10_000,
    "extensions.budgets.run_costs.RETIRED_PER_JOB": 3,
    "extensions.budgets.run_costs.UNSETTLED_MAX": 3,
    "extensions.notifications.alerts.CAUSE_MAX": 10,
    "extensions.notifications.alerts.OPEN_MAX": 3,
    "extensions.notifications.alerts.SEPARATE_MAX": 2,
    "extensions.notifications.alerts.SHARING_MS": 5_000,
    "extensions.notifications.blocked_jobs.LONG_WAIT_MS": 5_000,
    "extensions.notifications.blocked_jobs.SHORT_WAIT_MS": 5_000,
    "extensions.notifications.budget_alerts.SPENDERS_MAX": 2,
    "extensions.notifications.webhooks.KEPT_MS": 10_000,
    "extensions.notifications.webhooks.NOTIFICATIONS_MAX": 6,
    "extensions.notifications.webhooks.RETRY_FOR_MS": 10_000,
    "extensions.notifications.webhooks.SPARED_MAX": 2,
    "extensions.notifications.webhooks.TEXT_MAX": 10,
    "jobs.bundles.CHUNK_BYTES": 1_000,
    "jobs.definitions.REMEMBERED_MAX": 2,
    "jobs.limits.limit_queues.WAITING_MAX": 3,
    "jobs.limits.shared_limits.SHARED_LIMITS_MAX": 3,
    "jobs.long_histories.ORDINARY_ROWS": 4,
    "jobs.long_histories.REMOVED_PER_REQUEST_MAX": 1,
    "jobs.long_histories.REMOVED_PER_TICK_MAX": 3,
    "jobs.occurrence_rows.TIMELINE_HEAD_KEPT": 3,
    "jobs.occurrence_rows.TIMELINE_MAX": 10,
    "jobs.occurrence_rows.TIMELINE_TEXT_MAX": 10,
    "jobs.occurrence_table.COLLECTING_COUNT_MIN": 4,
    "jobs.occurrence_table.COLLECTION_MS": 5_000,
    "jobs.occurrence_table.EVICTIONS_MAX": 3,
    "jobs.occurrence_table.LARGE_BYTES": 10,
    "jobs.occurrences.ORPHAN_AGE_MS": 10_000,
    "jobs.occurrences.OVERTAKING_SEARCH_MAX": 3,
    "jobs.repeats.BUCKETS": 3,
    "jobs.repeats.SPANS_MAX": 3,
    "jobs.runs.assignment.POLLED_GROUPS_MAX": 2,
    "jobs.runs.assignment._SLACK": 3,
    "jobs.runs.backoff.UNPROVEN_MAX_MS": 5_000,
    "jobs.runs.call_log.OCCURRENCE_BYTES_MAX": 4_500,
    "jobs.runs.crashes.TRIALS_MAX": 2,
    "jobs.runs.deaths.AGENTS_MAX": 3,
    "jobs.runs.deaths.GAP_MS": 20_000,
    "jobs.runs.doubtful_successes.JOBS_MAX": 3,
    "jobs.runs.doubtful_successes.MARKS_MAX": 2,
    "jobs.runs.ends.DISTURBED_MAX": 3,
    "jobs.runs.ends.DISTURBED_TOTAL_MAX": 4,
    "jobs.runs.ends.RESTARTS_MAX": 3,
    "jobs.runs.ends.TIMELINE_ERROR_MAX": 10,
    "jobs.runs.spent_effects.SHORTENED_PER_APPLY_MAX": 2,
    "jobs.runs.replica_health.HANDLERS_MAX": 8,
    "jobs.sealing.GROUPS_PER_SLICE": 2,
    "jobs.sealing.RECENT_MAX": 6,
    "jobs.steps.LOST_NAMES_MAX": 2,
    "jobs.sweeps.ROWS_PER_SLICE": 4,
    "jobs.tombstones.DEFINITIONS_MAX": 2,
    "jobs.tombstones.REASON_CHARACTERS_MAX": 10,
    "jobs.trimmed.AGE_MAX_MS": 5_000,
    "jobs.trimmed.BYTES_MAX": 10_000,
    "kernel.deadlines._REBUILT_MAX": 2,
    "kernel.deadlines._SLACK": 4,
    "kernel.event_history._TRIM_EVENTS": 20,
    "kernel.field_bounds.CANCELLED_WAITS_MAX": 5,
    "kernel.ordering._CHUNK_KEYS_MAX": 6,
    "kernel.ordering._RUN_KEYS_MAX": 4,
    "kernel.snapshot._PART_ROWS": 200,
    "kernel.snapshot._SHARED_BYTES_MIN": 10,
    "legacy.level_10_eviction.FRESH_MS": 2_000,
    "wiring.PAUSE_ERROR_MAX": 10,
}
# The same for the fields of ``Limits``. A profile's ``Shape`` sets the start rate.
LIMITS = {
    "events_max": 100,
    "job_bytes_max": 20_000,
    "job_revisions_max": 3,
    "jobs_max": 8,
    "leases_max": 3,
    "live_record_bytes_max": 20_000,
    "live_records_max": 10,
    "occurrences_max": 30,
    "record_bytes_max": 20_000,
    "record_disk_bytes_max": 40_000,
    "records_max": 10,
    "requests_max": 100,
    "sessions_max": 8,
    "sessions_per_tenant_max": 5,
    "step_bytes_max": 3_000,
    "stream_requests_max": 2,
    "switches_max": 3,
    "waiters_max": 3,
    "waiters_per_lease_max": 2,
}
# The lowest value is 1, except for these.
LOWEST = {
    "coordination.election_balance.IDLE_MS": 200,  # each round needs a tick
    "coordination.election_balance.ROUND_MS": 100,
    "coordination.elections.TERMS_MAX": 2,  # a recovery depends on the gap between the last two terms
    "coordination.leases.OFFER_MS": 500,  # a leader must have time to receive it
    "extensions.access.audit.ALL_PARTITIONS_MAX": 8,  # the log must hold one entry with all its objects
    "extensions.budgets.budgets.BUDGETS_MAX": 2,  # a budget and its parent
    "extensions.notifications.blocked_jobs.LONG_WAIT_MS": 500,  # it is also the interval of a check, which needs a tick
    "jobs.bundles.CHUNK_BYTES": 200,  # smaller chunks take the same path, and make a run slow
    "jobs.runs.backoff.UNPROVEN_MAX_MS": 1_000,  # it also caps the delay, which starts at a second
    "jobs.runs.call_log.OCCURRENCE_BYTES_MAX": 3_000,  # it must hold one call with its traceback
    "jobs.runs.deaths.GAP_MS": 8_000,  # a replica must have time to start and to expire
    "kernel.ordering._CHUNK_KEYS_MAX": 2,  # a chunk is split in halves
    "kernel.snapshot._PART_ROWS": 50,  # single rows take the same path, and make a run a fifth slower
}
# The constants that have moved. Older releases have them under the former name, which also seeds their draw.
_FORMER_NAMES = {
    "legacy.level_10_eviction.FRESH_MS": "jobs.eviction.FRESH_MS",
    "jobs.runs.backoff.UNPROVEN_MAX_MS": "jobs.runs.standings.UNPROVEN_MAX_MS",
    "jobs.runs.replica_health.HANDLERS_MAX": "jobs.runs.standings.HANDLERS_MAX",
}


def draw(seed: int, highest: Mapping[str, int] = CONSTANTS) -> dict[str, int]:
    """Return the thresholds that a seed lowers: none, a few, or most. Half of them get their lowest value.

    Each has its own generator, so that a new threshold changes no other draw.
    """
    share = random.Random(f"{seed}, thresholds").choice((0, 0.3, 0.6, 0.9, 0.9))
    drawn = {}
    for name, high in highest.items():
        rng = random.Random(f"{seed}, {_FORMER_NAMES.get(name, name)}")
        low = LOWEST.get(name, 1)
        if rng.random() < share:
            drawn[name] = rng.choice((low, rng.randint(low, high)))
    return drawn


def read(name: str, package: str = "sidecar") -> int | None:
    """Return a constant's present value, or None if the release in ``package`` has no such constant."""
    try:
        owner, key = _locate(name, package)
        value: int = owner[key]
    except (ModuleNotFoundError, KeyError):
        return None
    return value


@contextmanager
def applied(values: Mapping[str, int], package: str = "sidecar") -> Iterator[None]:
    """Set constants for the duration of the ``with`` block, also in the modules that have imported them by name."""
    before = {name: read(name, package) for name in values}
    _assign(values.items(), package)
    try:
        yield
    finally:
        _assign(before.items(), package)


def _assign(values: Iterable[tuple[str, int | None]], package: str) -> None:
    owners = {f"{package}.core.{name}" for name in CONSTANTS}
    modules = [(path, vars(module)) for path, module in list(sys.modules.items()) if path.startswith(f"{package}.")]
    for name, value in values:
        owner, key = _locate(name, package)
        for path, content in modules:
            if content.get(key) is owner[key] and f"{path}.{key}" not in owners:
                content[key] = value
        owner[key] = value


def _locate(name: str, package: str) -> tuple[dict[str, Any], str]:
    """Return the dictionary that holds a constant, and its key there."""
    path, _, key = name.rpartition(".")
    if name in _FORMER_NAMES and importlib.util.find_spec(f"{package}.core.{path}") is None:
        return _locate(_FORMER_NAMES[name], package)
    if key.isupper():
        return vars(importlib.import_module(f"{package}.core.{path}")), key
    module, table = _locate(path, package)
    return module[table], key
