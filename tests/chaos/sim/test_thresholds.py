"""Every number in the core is classified, and a seed or a named test crosses every threshold."""

from __future__ import annotations

import ast
import importlib
import inspect
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from chaos.sim import thresholds
from chaos.sim.simulation import simulate
from sidecar.core.commands import Limits
from sidecar.core.extensions.budgets import run_costs
from sidecar.core.jobs import occurrence_rows
from tests.chaos.sim.crossings import SHIPPED, Recording, record
from tests.core.golden import play

ROOT = Path(__file__).resolve().parents[3]

NOT_DRAWN = {
    "a bound on one request, which the services check too": """
        kernel.field_bounds.* jobs.specification.* jobs.trigger_payloads.DEPTH_MAX *.windows.OFFSETS_MAX
        *.costs.AMOUNT_MAX *.costs.CAUSES_MAX *.costs.CAUSE_BYTES_MAX *.receivers.ROUTING_KEY_LENGTH
        jobs.trigger_payloads.EXPONENT_LENGTH_MAX
    """,
    "a unit, a marker or a part of a format": """
        *.windows.HOUR_MS *.windows.DAY_MS *.shared_limits.MINUTE_MS *.shared_limits.WHOLE *.costs.MICROS
        *.workers._LOAD_SCALE *.webhooks._ABANDONED *.jobs.NOT_COMPUTED *.levels.LEVEL *.snapshot.FORMAT
        *.snapshot._DIGEST_BYTES *.requests._FINGERPRINT_BYTES *.occurrence_rows.KEY_NAME_MAX *.restored._STEP
        *.levels.OLDEST_SERVED *.assignment._STILL_WORKS *.actions._CALL_KIND_EFFECT *.level_10._HOUR_MS
    """,
    "a documented count, which small states reach": """
        *.replica_health.FAILURES_MIN *.deaths.DEATHS_MIN *.LOSSES_SHOWN *.crashes.SPARING *.crashes.BATCHED
        *.crashes.ALONE *.election_alerts.OWNERS_MAX
    """,
    "a guard against overflow": "*.costs.SUM_MAX *.restored._NUMBER_MAX *DOUBLINGS_MAX",
    "a weight or a fraction, which applies at every size": """
        *_OVERHEAD_BYTES *.ROW_BYTES *.OUTCOME_RESERVE_BYTES *.step_space.HEADROOM_PART *.tenants.RESERVE_PART
        *.estimates.DEFAULT_PART *.spending.SPARE_PART *.call_log.STEP_BYTES_PART *.event_history._EVICTED_PART
        *.WARNING_PERCENT *.RECOVERY_PERCENT *.long_histories.FULL_PERCENT *.occurrences.REPORT_WAIT_DIVISOR
        *.erasure.EVENTS_PER_ROW *.record_space.EFFECTS_PART *.record_space.*NEW_KEY_* *.bundles._ROW_BYTES
        *.tenants.OVERDRAFT_PART *.effect_space.RESULTS_PART *.effect_space.OTHER_JOBS_PART *.retries.FREE_PART
        *.trigger_groups.RESERVE_PART *.sweeps.ORDERED_WEIGHT *.deadlines._MOVES
    """,
    "the length of a delay or of a window": """
        *.HELD_RETRY_DELAY_MAX_MS *_RETRY_DELAY_MS *.records.RETAINED_MS *.tenants.QUIET_MS *.budgets.SKEW_MS
        *.BACKOFF_MIN_MS *.BACKOFF_MAX_MS *.deferrals.DELAY_MIN_MS *.deferrals.POLL_MIN_MS *.STEP_MS *.WINDOW_STEPS
        *.RAMP_UP_MS *.REPORT_WAIT_MAX_MS *.NOT_NOW_SPREAD_MAX_MS *.DISTURBED_WAIT_MS *.RECORD_BUSY_MS
        *.backoff.DELAY_M??_MS *.sweeps.SLICE_MS *.coordinator._RETENTION_TICK_MS *.voter_alerts.*_MS *.SHOWN_MS
        *.backoff.START_SLACK_MS *.jobs.AHEAD_MS *.webhooks.DROPS_SHOWN_MS *.shared_limits.AHEAD_MS *.BEAT_MS
        *.crashes.*_MS *.CRASH_BEAT_MS *.election_alerts.QUIET_MS *.records.SEALING_SLICE_MS *.space_waits.WAIT_MAX_MS
        *.key_alerts.REPEAT_MS
    """,
    "a bound on what only reads use": "*.election_index.TURNED_AWAY_MAX history_reads.*",
    "a promise on which the retries of the actors rely": "request_retention_ms request_retention_min_ms",
    "the default of a limit": "kernel.commands.LIVE_*_MAX kernel.commands.UNLIMITED",
    "a batch size of sealed rows, which sealed_sizes.py draws": """
        kernel.sealed.*_MAX *.records.SEALED_*PER_SLICE *.sealing.RECORDS_PER_SLICE
    """,
    "a limit that only a node's memory sets": "elections_max checkpoint_bytes_max memory_bytes_max",
    "a part of each profile's shape": "starts_per_second_max",
}
# Tests and golden scenarios, with the thresholds that their requests cross. Seeds must cross all others.
NAMED = {
    "chaos/sim/test_rare_thresholds.py::test_backoff_without_evidence_ends": ["jobs.runs.backoff.UNPROVEN_MAX_MS"],
    "chaos/sim/test_rare_thresholds.py::test_budget_alerts_latest_spenders": [
        "extensions.notifications.budget_alerts.SPENDERS_MAX"
    ],
    "chaos/sim/test_rare_thresholds.py::test_budgets_are_bounded": ["extensions.budgets.budgets.BUDGETS_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_cancelled_waits_are_bounded": ["kernel.field_bounds.CANCELLED_WAITS_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_checkpoints_have_total_limits": [
        "coordination.election_checkpoints.BYTES_MAX",
        "coordination.election_checkpoints.BYTES_PER_TENANT_MAX",
        "coordination.elections.SMALL_CHECKPOINT_BYTES",
    ],
    "chaos/sim/test_rare_thresholds.py::test_failed_hand_over_delays_next_offer": [
        "coordination.election_balance.IDLE_MS",
        "coordination.election_balance.ROUND_MS",
        "coordination.election_balance.SETTLED_MS",
        "coordination.elections.HAND_OVER_MS",
        "coordination.families.FAILURES_COUNT_MS",
        "coordination.families.FAMILY_MIN",
        "coordination.leases.OFFER_MS",
    ],
    "chaos/sim/test_rare_thresholds.py::test_deaths_are_forgotten": [
        "jobs.runs.deaths.AGENTS_MAX",
        "jobs.runs.deaths.GAP_MS",
    ],
    "chaos/sim/test_rare_thresholds.py::test_effect_keeps_latest_doubts": ["coordination.records.PAST_DOUBTS_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_estimate_forgets_old_runs": ["extensions.budgets.estimates.RECENT_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_full_outbox_spares_few_resolutions": [
        "extensions.notifications.webhooks.SPARED_MAX"
    ],
    "chaos/sim/test_rare_thresholds.py::test_keys_are_bounded_by_memory_and_disk": [
        "live_record_bytes_max",
        "live_records_max",
        "record_disk_bytes_max",
    ],
    "chaos/sim/test_rare_thresholds.py::test_loss_names_first_steps": ["jobs.steps.LOST_NAMES_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_new_link_evicts_oldest": ["extensions.approvals.approvals.LINKS_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_recovery_of_election_is_bounded": [
        "coordination.election_health.GAP_RECOVERY_MAX_MS",
        "coordination.election_health.RECOVERY_MAX_MS",
    ],
    "chaos/sim/test_rare_thresholds.py::test_request_forgets_few_records": [
        "coordination.records.FORGOTTEN_PER_REQUEST_MAX"
    ],
    "chaos/sim/test_rare_thresholds.py::test_run_of_deleted_job_expires": ["jobs.occurrences.ORPHAN_AGE_MS"],
    "chaos/sim/test_rare_thresholds.py::test_tokens_are_bounded_before_quotas": ["extensions.access.tokens.TOKENS_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_tombstone_blocks_latest_definitions": ["jobs.tombstones.DEFINITIONS_MAX"],
    "chaos/sim/test_rare_thresholds.py::test_triggers_hide_overtaking_occurrence": [
        "jobs.occurrences.OVERTAKING_SEARCH_MAX"
    ],
    "core/coordination/test_election_health.py::test_abandoned_election_alerts_and_is_forgotten": [
        "coordination.election_health.NO_LEADER_ALERT_MS",
        "coordination.election_health.NO_LEADER_MS",
        "coordination.election_health.REMEMBERED_MS",
    ],
    "core/coordination/test_election_health.py::test_failing_ends_with_a_lasting_term": [
        "coordination.election_health.FAILING_TERMS",
        "coordination.election_health.RECOVERY_MIN_MS",
        "coordination.elections.TERMS_MAX",
    ],
    "core/coordination/test_elections.py::test_lease_beyond_a_limit_stays_plain": [
        "coordination.elections.ELECTIONS_MAX",
        "coordination.elections.ELECTIONS_PER_TENANT_MAX",
    ],
    "core/jobs/test_step_space.py::test_held_results_go_last_and_effects_stay": ["step_bytes_max"],
    "core/extensions/test_access.py::test_cascading_revoke_distinguishes_tokens_with_same_name": [
        "extensions.access.tokens.ENDED_MAX"
    ],
    "core/extensions/test_access.py::test_cascading_revoke_reaches_descendants_of_removed_tokens": [
        "coordination.tenants.BUILT_IN_QUOTAS.tokens",
        "coordination.tenants.FIXED_LIMITS.tokens_max",
    ],
    "core/extensions/test_access.py::test_full_audit_log_evicts_from_largest_tenant": [
        "extensions.access.audit.ALL_PARTITIONS_MAX"
    ],
    "core/extensions/test_actions.py::test_decisions_of_one_occurrence_are_bounded": [
        "extensions.approvals.actions.ACTIONS_MAX",
        "extensions.approvals.actions.FULL_REASONS_MAX",
        "extensions.approvals.actions.SHORT_REASON_BYTES",
    ],
    "core/extensions/test_actions.py::test_occurrence_continues_after_its_last_decision": [
        "extensions.approvals.actions.AUDITED_BYTES_MAX"
    ],
    "core/extensions/test_actions.py::test_retry_asks_again_only_for_expired_requests": [
        "extensions.approvals.actions.NOTIFIED_MAX"
    ],
    "core/extensions/test_blocked_jobs.py::test_no_recovery_is_sent_while_budget_blocks_job": [
        "extensions.notifications.blocked_jobs.SHORT_WAIT_MS"
    ],
    "core/extensions/test_budgets.py::test_renewal_takes_several_entries": ["extensions.budgets.budgets.RENEWALS_MAX"],
    "core/extensions/test_corrections.py::test_cost_history_evicts_cheapest_run_of_largest_tenant": [
        "extensions.budgets.run_costs.RETIRED_MAX"
    ],
    "core/extensions/test_corrections.py::test_cost_history_is_bounded_and_keeps_expensive_runs": [
        "extensions.budgets.run_costs.RETIRED_MS",
        "extensions.budgets.run_costs.RETIRED_PER_JOB",
    ],
    "core/extensions/test_guarded_jobs.py::test_pattern_covers_only_its_jobs_and_its_address": [
        "extensions.approvals.changes.PATTERNS_MAX"
    ],
    "core/extensions/test_unconfirmed.py::test_runs_beyond_the_unsettled_table_are_still_listed": [
        "extensions.budgets.run_costs.UNSETTLED_MAX"
    ],
    "core/jobs/test_call_log.py::test_full_occurrence_drops_reused_calls_first": [
        "jobs.runs.call_log.OCCURRENCE_BYTES_MAX"
    ],
    "core/jobs/test_definitions.py::test_the_oldest_tombstone_is_evicted": ["jobs.tombstones.REASON_CHARACTERS_MAX"],
    "core/jobs/test_doubtful_successes.py::test_failure_is_not_shown_and_its_marks_are_bounded": [
        "jobs.runs.doubtful_successes.MARKS_MAX"
    ],
    "core/jobs/test_doubtful_successes.py::test_tenants_are_separate_and_the_largest_gives_way": [
        "jobs.runs.doubtful_successes.JOBS_MAX"
    ],
    "core/jobs/test_ends.py::test_only_consecutive_restarts_are_limited": ["jobs.runs.ends.RESTARTS_MAX"],
    "core/jobs/test_fleet_limits.py::test_limit_queue_is_bounded_and_deduplicates_requests": [
        "jobs.limits.limit_queues.WAITING_MAX"
    ],
    "core/jobs/test_progress.py::test_held_occurrence_keeps_steps_and_effects_past_retention": [
        "coordination.records.FORGOTTEN_PER_TICK_MAX"
    ],
    "core/jobs/test_repeats.py::test_due_times_that_never_ran_need_no_flag": ["jobs.repeats.SPANS_MAX"],
    "core/jobs/test_repeats.py::test_recreated_job_inherits_forgotten_due_times": ["jobs.repeats.BUCKETS"],
    "core/jobs/test_replica_health.py::test_backoff_spares_other_handlers": ["jobs.runs.replica_health.HANDLERS_MAX"],
    "core/jobs/test_spared_work.py::test_surplus_row_outlasts_older_history_for_an_hour": [
        "legacy.level_10_eviction.FRESH_MS"
    ],
    "core/jobs/test_trigger_keys.py::test_trimmed_results_are_bounded_by_size_and_age": [
        "jobs.trimmed.AGE_MAX_MS",
        "jobs.trimmed.BYTES_MAX",
    ],
    "core/test_agent_permissions.py::test_a_rejected_apply_is_recorded_in_its_tenant": [
        "extensions.access.audit.REJECTED_OBJECTS_MAX"
    ],
    "core/test_agent_permissions.py::test_agents_cannot_use_up_an_operators_capacity_for_limits": [
        "jobs.limits.shared_limits.SHARED_LIMITS_MAX"
    ],
    "core/test_agent_permissions.py::test_audit_flood_evicts_only_entries_of_same_kind": [
        "extensions.access.audit.AGENT_PARTITION_MAX",
        "extensions.access.audit.DEFINITIONS_PARTITION_MAX",
        "extensions.access.audit.DELETION_AGE_MS",
    ],
    "core/test_agent_permissions.py::test_only_fleet_operator_overrides_pause_after_restore": [
        "extensions.access.audit.PEOPLE_PARTITION_MAX"
    ],
    "core/coordination/test_record_space.py::test_large_run_is_shortened_in_batches": [
        "jobs.runs.spent_effects.SHORTENED_PER_APPLY_MAX"
    ],
    "core/jobs/test_crashes.py::test_five_poisons_are_all_held": ["jobs.runs.crashes.TRIALS_MAX"],
    "core/jobs/test_long_histories.py::test_lowered_count_applies_in_steps": [
        "jobs.long_histories.ORDINARY_ROWS",
        "jobs.long_histories.REMOVED_PER_REQUEST_MAX",
        "jobs.long_histories.REMOVED_PER_TICK_MAX",
    ],
    "core/testdata/assignment.txt": [
        "jobs.runs.assignment.POLLED_GROUPS_MAX",
        "jobs.runs.assignment._SLACK",
        "starts_per_second_max",
    ],
    "core/testdata/attempts.txt": ["jobs.occurrence_rows.TIMELINE_MAX", "jobs.occurrence_rows.TIMELINE_TEXT_MAX"],
    "core/testdata/budgets.txt": ["extensions.budgets.budgets.REVISIONS_MAX"],
    "core/testdata/dedup.txt": ["kernel.snapshot._SHARED_BYTES_MIN"],
    "core/testdata/definitions.txt": ["jobs.definitions.REMEMBERED_MAX", "wiring.PAUSE_ERROR_MAX", "switches_max"],
    "core/testdata/disturbed.txt": [
        "jobs.runs.ends.DISTURBED_MAX",
        "jobs.runs.ends.DISTURBED_TOTAL_MAX",
        "jobs.runs.ends.TIMELINE_ERROR_MAX",
    ],
    "core/testdata/events.txt": ["events_max"],
    "core/testdata/history.txt": ["job_bytes_max", "jobs.occurrence_table.EVICTIONS_MAX", "occurrences_max"],
    "core/testdata/hooks.txt": [
        "extensions.notifications.webhooks.KEPT_MS",
        "extensions.notifications.webhooks.NOTIFICATIONS_MAX",
        "extensions.notifications.webhooks.RETRY_FOR_MS",
        "extensions.notifications.webhooks.TEXT_MAX",
    ],
    "core/testdata/jobs.txt": ["job_revisions_max", "jobs_max"],
    "core/testdata/limits.txt": [
        "leases_max",
        "record_bytes_max",
        "records_max",
        "request_retention_min_ms",
        "requests_max",
        "sessions_max",
        "sessions_per_tenant_max",
        "stream_requests_max",
        "waiters_max",
        "waiters_per_lease_max",
    ],
    "core/testdata/paid.txt": ["jobs.occurrence_table.LARGE_BYTES"],
    "core/testdata/requests.txt": ["request_retention_ms"],
    "core/testdata/switched.txt": ["coordination.switches.ENDED_MAX"],
    "core/testdata/tenants.txt": ["coordination.tenants.RANKS_MAX"],
}


def numbers_of_core() -> Iterator[str]:
    """Yield the names of the limits, and of the numbers that modules define alone or in a table by name."""
    yield from Limits.__struct_fields__
    core = ROOT / "sidecar" / "core"
    for path in core.rglob("[!_]*.py"):
        module = ".".join(path.relative_to(core).with_suffix("").parts)
        content = vars(importlib.import_module(f"sidecar.core.{module}"))
        statements = [each for each in ast.parse(path.read_text()).body if isinstance(each, ast.Assign | ast.AnnAssign)]
        for node in (node for statement in statements for node in ast.walk(statement)):
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                value = content.get(node.id)
                if type(value) in (int, float):
                    yield f"{module}.{node.id}"
                elif isinstance(value, dict):
                    yield from (f"{module}.{node.id}.{key}" for key in value if type(value[key]) is int)


def run_named(test: str) -> list[Recording]:
    file, _, name = test.partition("::")
    with record() as recordings, pytest.MonkeyPatch.context() as monkeypatch:
        if name:
            function = getattr(importlib.import_module(f"tests.{file.removesuffix('.py').replace('/', '.')}"), name)
            function(*(monkeypatch for _ in inspect.signature(function).parameters))
        else:
            play((ROOT / "tests" / file).read_text())
    return recordings


@pytest.mark.gate
def test_every_number_of_the_core_is_classified() -> None:
    numbers = set(numbers_of_core())
    fixed = set()
    for pattern in " ".join(NOT_DRAWN.values()).split():
        matching = {name for name in numbers if fnmatchcase(name, pattern)}
        assert matching, f"{pattern} is gone"
        fixed |= matching
    fixed.remove("kernel.field_bounds.CANCELLED_WAITS_MAX")  # The services split their commands at this bound.
    drawn = {*thresholds.CONSTANTS, *thresholds.LIMITS}
    assert numbers - fixed == drawn, "add a threshold to chaos/sim/thresholds.py, and any other number to NOT_DRAWN"


def test_seeds_draw_the_lowest_and_the_shipped_values() -> None:
    draws = [thresholds.draw(seed) for seed in range(30)]
    assert {} in draws
    for name, shipped in SHIPPED.items():
        values = [each[name] for each in draws if name in each]
        assert min(values) == thresholds.LOWEST.get(name, 1) and max(values) < shipped, name


def test_imported_constant_is_lowered_and_put_back() -> None:
    with pytest.raises(KeyboardInterrupt), thresholds.applied({"jobs.occurrence_rows.TIMELINE_MAX": 3}):
        assert occurrence_rows.TIMELINE_MAX == run_costs.TIMELINE_MAX == 3
        raise KeyboardInterrupt
    assert occurrence_rows.TIMELINE_MAX == run_costs.TIMELINE_MAX == 64


@pytest.mark.gate
def test_threshold_that_is_not_reached_is_not_crossed() -> None:
    recording = run_named("chaos/sim/test_rare_thresholds.py::test_budgets_are_bounded")[0]
    names = (*thresholds.CONSTANTS, *Limits.__struct_fields__)
    assert [name for name in names if recording.crosses(name)] == ["extensions.budgets.budgets.BUDGETS_MAX"]


@pytest.mark.sim
@pytest.mark.parametrize("test", NAMED)
def test_named_test_crosses_its_thresholds(test: str) -> None:
    """Its requests are replayed with each threshold at its lowest, beside a twin."""
    recordings = run_named(test)
    for name in NAMED[test]:
        lowered = (each.lowered(name) for each in recordings)
        crossing = next((each for each in lowered if each.crosses(name)), None)
        assert crossing is not None, f"{name} is not crossed"
        crossing.check_restarts()


@pytest.mark.sim
def test_seeds_cross_all_other_thresholds() -> None:
    limits = set(Limits.__struct_fields__).difference(NOT_DRAWN["a limit that only a node's memory sets"].split())
    left = {*thresholds.CONSTANTS, *limits}.difference(*NAMED.values())
    for seed in range(40):  # any change of the core changes what each seed does
        drawn = left & {*thresholds.draw(seed), *thresholds.draw(seed, thresholds.LIMITS)}
        if drawn:
            with record() as recordings:
                assert simulate("jobs-busy", seed, longest_us=12_000_000).violations == []
            left -= set(filter(recordings[0].crosses, drawn))
    assert not left, "no seed crosses these: extend the actors, or name a test in NAMED"
