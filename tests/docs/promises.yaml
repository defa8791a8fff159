# The claims of the README and the manual, and the tests that try them. test_promises.py checks this file.
#
# quotes:   text of the page, without link targets, bold marks and measured figures
# reading:  what a sceptical user takes it to mean. The tests must try this reading, not the easiest one
# tests:    FILE::FUNCTION, FILE::TITLE in TypeScript, or SCENARIO::FAULT for `python -m chaos live`
# untested: why the text, or a part of it, has no test

README.md:
  - quotes:
      - "One replica does the work, another continues it after a crash, and missed or unfinished jobs are reported"
    reading: A job runs on one of three replicas and survives SIGKILL. Work that did not finish has a visible outcome.
    tests:
      - tests/client/jobs/test_worker_sidecar.py::test_three_clients_at_three_sidecars_run_each_due_time_once
      - tests/end_to_end/test_guarantees.py::test_crash_repeats_plain_code_but_no_email
      - tests/end_to_end/test_guarantees.py::test_failed_job_stays_partial_until_a_retry
      - tests/end_to_end/test_guarantees.py::test_outage_of_all_sidecars_leaves_no_gap
      - tests/chaos/emails/test_scenario.py::test_every_customer_gets_exactly_one_email
      - tests/typescript/test_emails.py::test_every_customer_gets_exactly_one_email

  - quotes:
      - "Three sidecars form a Raft cluster that replicates leases and a dedup log"
      - "There is no database to operate"
    reading: Three bare processes suffice, and leases and records outlive the Raft leader.
    tests:
      - tests/client/test_lease_cluster.py::test_leases_survive_a_leaderless_period
      - tests/end_to_end/test_restarts.py::test_restart_loses_nothing
      - tests/end_to_end/test_dev.py::test_dev_cluster_takes_commands_and_cleans_up
      - chaos/live/scenarios/regression/leader-lost.yaml

  - quotes:
      - "approvals and a budget"
    reading: A cap holds across concurrent agents, and a kill stops running work.
    tests:
      - tests/recipes/test_bill.py::test_concurrent_agents_stay_under_the_cap
      - tests/end_to_end/test_guarantees.py::test_kill_switch_stops_effects_but_no_blocking_call

  - quotes:
      - "In a checkout on Linux (Windows needs WSL 2), with Python 3.11 or later"
      - "a local cluster, with a live view"
    reading: The command `make run` works as pasted, and a newer Python works too.
    tests:
      - tests/docs/test_pages.py::test_documented_commands_and_snippets_work
      - scripts/check_newest.py::main

  - quotes:
      - "Ctrl-C removes it"
      - "Press Ctrl-C, and save this as"
    reading: No data and no process remains, even a frozen or detached one. The checkout keeps its .venv.
    tests:
      - tests/end_to_end/test_dev.py::test_no_frozen_or_detached_descendant_survives
      - tests/end_to_end/test_dev.py::test_dev_cluster_takes_commands_and_cleans_up

  - quotes:
      - "Paste this in the checkout to create a project"
      - "uv or a git URL"
    reading: The commands work in a fresh copy, and the project still works once that is deleted.
    tests:
      - scripts/check_install.py::check_readme
      - scripts/check_install.py::check_git
      - scripts/check_install.py::check_again
      - scripts/check_install.py::check_uv
      - scripts/check_install.py::check_upgrade
      - scripts/check_install.py::check_tutorial

  - quotes:
      - "The function runs on one replica at a time"
    reading: Under partitions of any shape, an async or a plain function has ended before the next one starts.
    tests:
      - chaos/live/scenarios/election/election.yaml::isolate
      - chaos/live/scenarios/election/election.yaml::one-way
      - chaos/live/scenarios/election/election.yaml::deaf
      - chaos/live/scenarios/election/election.yaml::bridge
      - chaos/live/scenarios/election/election.yaml::flapping
      - chaos/live/scenarios/election/election.yaml::agent-cut
      - tests/chaos/live/test_election.py::test_election_checks_catch_mutant
      - clients/typescript/test/leader.test.ts::leaders and waits outlast a late sidecar and an outage beyond the TTL
      - clients/typescript/test/leader.test.ts::a partitioned leader has stopped before its successor starts

  - quotes:
      - "Its sidecar notices, so in about a second a standby leads with a higher fencing token"
    reading: The key kills my leader, and nobody waits for its TTL. The scenario measures the time.
    tests:
      - scripts/check_install.py::check_readme
      - tests/end_to_end/test_guarantees.py::test_killed_leader_is_replaced_before_its_ttl
      - chaos/live/scenarios/failover/failover.yaml::agent-kill

  - quotes:
      - "Once the view shows the job, trigger it from a second terminal"
      - "Another runs the handler from the top, and emails only Bob and Eve"
      - "shows both attempts"
    reading: The example works as pasted, and a receiver counts one email each, also from a plain function.
    tests:
      - scripts/check_install.py::check_readme
      - tests/end_to_end/test_guarantees.py::test_crash_repeats_plain_code_but_no_email

  - quotes:
      - "stops the job until you `resume` it"
    reading: Running work stops or is reported, no email follows, and work can start after the resume.
    tests:
      - tests/end_to_end/test_guarantees.py::test_kill_switch_stops_effects_but_no_blocking_call
      - tests/end_to_end/test_guarantees.py::test_killed_handler_sends_nothing_during_its_grace
      - tests/client/election/test_leaders_sidecar.py::test_nobody_is_elected_under_a_switch
      - tests/cli/switches/test_leaders.py::test_killed_leader_stays_visible_until_resume
      - clients/typescript/test/worker.test.ts::acknowledges a kill only when the handler has stopped

  - quotes:
      - "Deploy on one machine, three hosts or Kubernetes"
      - "tested on only one machine"
    reading: Each setup has been started, not only rendered.
    tests:
      - tests/deploy/guest/checks.py::test_systemd_single
      - tests/deploy/guest/checks.py::test_docker_single
      - tests/deploy/test_three_hosts.py::test_three_steps_give_mutual_tls_and_backups
      - tests/deploy/chart/test_pods.py::test_no_effect_repeats_from_install_to_restore

  - quotes:
      - "Failover takes about 15 seconds after a lost pod (agent and sidecar)"
      - "A hung leader without `heartbeat_timeout` is never replaced"
    reading: Both hold with default settings. The scenario measures the time.
    tests:
      - chaos/live/scenarios/failover/failover.yaml::pod-kill
      - tests/end_to_end/test_guarantees.py::test_default_ttl_is_15_seconds
      - tests/client/election/test_terms.py::test_blocked_leader_without_heartbeats_is_only_reported

  - quotes:
      - "Only a store that checks the fencing token rejects its writes"
    reading: The documented check suffices, and without distinct fencing tokens a stale write lands.
    tests:
      - tests/docs/test_guides.py::test_fenced_update_rejects_lower_token
      - chaos/live/scenarios/election/election.yaml::agent-pause
      - tests/chaos/live/test_election.py::test_election_checks_catch_mutant

  - quotes:
      - "Without a majority of the sidecars, leaders stop and nothing starts"
    reading: This holds even beside the surviving Raft leader.
    tests:
      - tests/end_to_end/test_guarantees.py::test_work_stops_without_a_majority_and_returns

  - quotes:
      - "Handlers run at least once. After a crash, the handler starts again, and nothing is rolled back"
      - "An interrupted effect may have happened"
      - "Runs can be missed"
    reading: Plain code repeats, an email in flight does not, and an outage causes no burst of old runs.
    tests:
      - tests/end_to_end/test_guarantees.py::test_crash_repeats_plain_code_but_no_email
      - tests/end_to_end/test_guarantees.py::test_failed_job_stays_partial_until_a_retry
      - tests/end_to_end/test_guarantees.py::test_crash_inside_an_email_waits_for_review
      - tests/duties/test_scheduler.py::test_outage_beyond_history_age_records_every_due_time
      - tests/scheduling/test_misfires.py::test_latest_policy_ignores_times_outside_window
      - tests/scheduling/test_misfires.py::test_times_older_than_default_window_are_missed

docs/guide/leader-election.md:
  - quotes:
      - "or a TTL later while it still runs"
    reading: This includes a live process that blocks its loop or thread, or swallows its cancellation.
    tests:
      - tests/client/election/test_terms.py::test_hung_leader_loses_lease_but_keeps_session
      - chaos/live/scenarios/regression/sick-replicas.yaml::leader-blocks
      - clients/typescript/test/sick-replicas.test.ts::a blocked leader with a heartbeat is replaced meanwhile
      - chaos/live/scenarios/election/election.yaml::agent-pause

  - quotes:
      - "# In TypeScript"
      - "# With any command"
    reading: Those leaders are replaced too.
    tests:
      - tests/typescript/test_package.py::test_election_guides_standby_replaces_killed_leader
      - tests/end_to_end/test_dev.py::test_faults_replace_the_elected_replica

  - quotes:
      - "join an election through four calls"
    reading: The guide's program needs no fifth, and survives a kill switch, a partition and a crash.
    tests:
      - tests/docs/test_promises.py::test_election_on_stubs_uses_four_rpcs
      - tests/docs/test_pages.py::test_documented_commands_and_snippets_work

  - quotes:
      - "hangs, and has no `heartbeat_timeout` | never"
    reading: The option covers every kind of hang, and without it the lease stays.
    tests:
      - tests/client/election/test_terms.py::test_hung_leader_loses_lease_but_keeps_session
      - chaos/live/scenarios/regression/sick-replicas.yaml::leader-blocks
      - clients/typescript/test/sick-replicas.test.ts::a blocked leader with a heartbeat is replaced meanwhile
      - tests/client/election/test_terms.py::test_blocked_leader_without_heartbeats_is_only_reported
      - clients/typescript/test/sick-replicas.test.ts::a blocked loop keeps its lease, and hands new runs back
      - tests/client/test_lease_cluster.py::test_next_holder_starts_after_stalled_holder_stops

docs/guide/jobs.md:
  - quotes:
      - "One job's queued triggers keep their order"
      - "It does not wait for one that has failed, is held or awaits an approval"
    reading: Free slots let no trigger overtake one that waits for a retry, a deferral, a new replica or its budget.
    tests:
      - tests/core/jobs/test_trigger_order.py::test_unfinished_trigger_is_not_overtaken
      - tests/core/jobs/test_trigger_order.py::test_triggers_keep_their_order_through_an_exhausted_budget
      - tests/core/jobs/test_trigger_order.py::test_trigger_that_needs_a_person_is_overtaken
      - tests/core/jobs/test_trigger_order.py::test_parallel_triggers_start_in_order_but_overtake_a_retry

docs/start/install.md:
  - quotes:
      - "After an edit, press `d`"
      - "To debug, use `--replicas 1`"
    reading: A bug is found at a breakpoint, and the fixed code finishes the same occurrence in the same cluster.
    tests:
      - tests/end_to_end/test_dev_editing.py::test_bug_is_debugged_fixed_and_retried

docs/guide/agent-loops.md:
  - quotes:
      - "replays the recorded results, and continues where the first one stopped"
    reading: After SIGKILL at every turn and inside every tool, no finished call repeats in async, sync and streamed loops. An interrupted tool is held unless it is marked as a step.
    tests:
      - tests/recipes/loops/test_crashes.py::test_kills_repeat_no_call_and_no_action

  - quotes:
      - "records each model call as a step, and each tool call as an effect"
    reading: An agent that already runs in a job needs only the adapter and its import. Its tools need no decorators.
    tests:
      - tests/recipes/test_tools.py::test_crash_repeats_no_turn_and_no_refund
      - tests/recipes/loops/test_crashes.py::test_kills_repeat_no_call_and_no_action
      - clients/typescript/test/loop-crashes.test.ts::killed loops neither pay nor act twice

examples/README.md:
  - quotes:
      - "Each agent's container shares a Unix socket with its sidecar's"
      - "compose.yaml up"
    reading: Real Docker builds and starts the file, the link works, and a killed container is replaced.
    tests:
      - tests/deploy/guest/checks.py::test_docker_compose_example

docs/reference/protocol.md:
  - quotes:
      - "Run the generator in `proto/`"
    reading: Standard generators accept the files, and an agent works without a client library.
    tests:
      - scripts/check_generators.py::main
      - tests/examples/test_other_languages.py::test_stub_only_agent_survives_faults_without_duplicates

chaos/README.md:
  - quotes:
      - "These programs inject faults and check Tenure's guarantees"
    reading: Both run the product, and would notice a bug in it.
    tests:
      - tests/chaos/sim/test_mutants.py::test_mutant_is_caught
      - tests/chaos/sim/test_simulation.py::test_short_campaign_has_no_violations
      - tests/chaos/live/test_election.py::test_election_checks_catch_mutant

  - quotes:
      - "The same replicas run with the default TTL"
      - "A lost pod costs nearly a TTL"
    reading: The figure is the pause between writes at a store, with the default TTL. No two functions overlap.
    tests:
      - chaos/live/scenarios/failover/failover.yaml::agent-deploy
      - chaos/live/scenarios/failover/failover.yaml::agent-kill
      - chaos/live/scenarios/failover/failover.yaml::isolate
      - chaos/live/scenarios/failover/failover.yaml::pod-kill

  - quotes:
      - "A blocked leader costs its heartbeat timeout plus a TTL"
    reading: Each is its own fault, and an old leader that resumes really tries to write.
    tests:
      - chaos/live/scenarios/failover/failover.yaml::agent-pause
      - chaos/live/scenarios/failover/failover.yaml::leader-waits
      - chaos/live/scenarios/failover/failover.yaml::leader-blocks

docs/guide/steps-and-effects.md:
  - quotes:
      - "Later attempts then get the same choice."
    reading: After a crash, or a retry of the success, the first choice does not follow a fallback that a step has made.
    tests:
      - tests/docs/test_fallbacks.py::test_retry_keeps_the_second_models_draft
      - tests/docs/test_fallbacks.py::test_no_charge_follows_bill_after_crash
      - tests/docs/test_fallbacks.py::test_retried_success_keeps_the_fallback
  - quotes:
      - "A failed effect is tried again only with proof that nothing happened"
    reading: An effect without options that writes to a file, and is then rejected, is held after one write.
    tests:
      - tests/docs/test_replay_guarantees.py::test_unseen_write_repeats_only_on_authors_word
      - tests/end_to_end/test_guarantees.py::test_unseen_write_repeats_only_with_one_write

docs/reference/replay-limits.md:
  - quotes:
      - "the client observes an effect's HTTP requests"
    reading: An HTTP write before a rejection happens once, and under `one_write` a write to a file in every attempt.
    tests:
      - tests/client/durable/test_observed_requests.py::test_success_before_a_rejection_is_never_repeated
      - tests/docs/test_replay_guarantees.py::test_unseen_write_repeats_only_on_authors_word
      - tests/end_to_end/test_guarantees.py::test_unseen_write_repeats_only_with_one_write

docs/guide/limits-and-budgets.md:
  - quotes:
      - "Tenure's own waits never make it pay for a call twice, fail or need a person"
    reading: The provider receives each of up to 500 slow calls once, beside a limit, a budget, an approval and a failure.
    tests:
      - tests/client/jobs/test_waits_property.py::test_each_call_is_paid_for_once
      - tests/recipes/test_slow_requests_property.py::test_each_request_is_paid_for_once
      - tests/client/jobs/test_waits_sidecar.py::test_threads_queue_for_a_limit_and_a_budget

docs/design/raft.md:
  - quotes:
      - "runs about a hundred lines of pysyncobj"
    reading: The replacement keeps those writes, and the library cannot change unnoticed.
    tests:
      - tests/consensus/test_log_store.py::test_sigkill_loses_no_acknowledged_entry
      - tests/consensus/test_raft.py::test_late_duplicate_append_does_not_shorten_log
      - tests/consensus/test_raft.py::test_other_pysyncobj_version_is_rejected
    untested: No test counts the lines, or runs the unmodified library under faults.

docs/start/guarantees.md:
  - quotes:
      - "The examples below use a job"
      - "If one replica is enough"
    untested: Introductions and advice.

  - quotes:
      - "| Term |"
      - "| Agent, replica |"
      - "| Sidecar, node |"
      - "| Lease |"
      - "| Fencing token |"
      - "| Job, handler |"
      - "| Occurrence |"
      - "| Run, attempt |"
      - "| Step |"
      - "| Effect |"
      - "| Held for review |"
      - "| Tenant, fleet |"
    untested: Definitions.

  - quotes:
      - "| Session |"
    reading: A client without options gets this TTL from a sidecar without settings.
    tests:
      - tests/end_to_end/test_guarantees.py::test_default_ttl_is_15_seconds

  - quotes:
      - "One replica holds the lease at a time, and each new leader has a higher fencing token"
      - "tells it to stop before the cluster elects another"
    reading: This holds when the old leader hears nothing from the cluster.
    tests:
      - tests/upgrade/test_broken_sockets.py::test_break_before_sidecar_death_leaves_one_leader
      - tests/client/test_lease_cluster.py::test_next_holder_starts_after_stalled_holder_stops
      - chaos/live/scenarios/election/election.yaml::deaf
      - tests/chaos/live/test_election.py::test_election_checks_catch_mutant

  - quotes:
      - "A crashed leader is replaced"
      - "It takes about the TTL if"
    reading: SIGKILL costs no TTL, but a broken proxy is not taken for a crash.
    tests:
      - tests/end_to_end/test_guarantees.py::test_killed_leader_is_replaced_before_its_ttl
      - tests/typescript/test_package.py::test_election_guides_standby_replaces_killed_leader
      - tests/upgrade/test_forwarders.py::test_a_session_behind_a_failed_forwarder_keeps_its_ttl
      - chaos/live/scenarios/failover/failover.yaml::agent-pause
      - chaos/live/scenarios/failover/failover.yaml::pod-kill

  - quotes:
      - "Overload deposes no healthy leader, and restarts no run"
      - "Excess work waits, or is rejected with a retry delay"
    reading: A backlog, floods and restarts on voters with a CPU quota cost no session, and leave no outcome unknown.
    tests:
      - chaos/live/overload/phases.py::_run_backlog
      - chaos/live/overload/phases.py::_run_flood
      - chaos/live/overload/phases.py::_run_restart
      - tests/services/sessions/test_pending.py::test_operation_that_waited_too_long_is_rejected_with_a_delay
      - tests/services/sessions/test_pending.py::test_release_waits_only_behind_its_own_stream

  - quotes:
      - "A hung leader is replaced only if it has a `heartbeat_timeout`"
    reading: The process lives and renews its session, while its function waits, blocks or ignores its stop.
    tests:
      - tests/client/election/test_terms.py::test_hung_leader_loses_lease_but_keeps_session
      - chaos/live/scenarios/regression/sick-replicas.yaml::leader-blocks
      - clients/typescript/test/sick-replicas.test.ts::a blocked leader with a heartbeat is replaced meanwhile
      - tests/client/election/test_terms.py::test_blocked_leader_without_heartbeats_is_only_reported
      - clients/typescript/test/sick-replicas.test.ts::a blocked loop keeps its lease, and hands new runs back

  - quotes:
      - "Only your store can reject a replaced leader"
    reading: A leader that resumes after SIGSTOP writes again, and the documented check rejects that.
    tests:
      - tests/docs/test_guides.py::test_fenced_update_rejects_lower_token
      - chaos/live/scenarios/election/election.yaml::agent-pause
      - tests/chaos/live/test_election.py::test_election_checks_catch_mutant

  - quotes:
      - "One agent owns an occurrence at a time"
      - "the cluster ignores that report"
    reading: Replicas on different sidecars share one schedule, and a late success does not replace the result.
    tests:
      - tests/docs/test_promises.py::test_replaced_agents_success_is_rejected
      - tests/client/jobs/test_worker_sidecar.py::test_three_clients_at_three_sidecars_run_each_due_time_once
      - tests/client/jobs/test_worker_sidecar.py::test_partitioned_worker_is_replaced_and_late_report_ignored

  - quotes:
      - "An interrupted handler starts again from the top"
    reading: After SIGKILL, another process finishes the job unaided.
    tests:
      - tests/end_to_end/test_guarantees.py::test_crash_repeats_plain_code_but_no_email
      - clients/typescript/test/replicas.test.ts::after kill -9, the other replica continues after the last step, with a larger token

  - quotes:
      - "Retries are limited, and nothing is rolled back"
    reading: The job shows as failed, and a retry sends only the remaining emails.
    tests:
      - tests/end_to_end/test_guarantees.py::test_failed_job_stays_partial_until_a_retry

  - quotes:
      - "An occurrence that kills its process is held after five crashes"
      - "A deploy or an eviction holds nothing"
    reading: One document calls abort() among others of its job. Five processes die, it is held, and all others succeed.
    tests:
      - tests/end_to_end/test_dying_workers.py::test_poison_among_documents_costs_five_crashes
      - tests/core/jobs/test_crashes.py::test_any_poison_costs_five_crashes
      - tests/core/jobs/test_crashes.py::test_failover_is_immediate_and_last_replica_waits_a_minute
      - tests/core/jobs/test_crashes.py::test_no_deploy_or_eviction_holds_anything

  - quotes:
      - "Every due time gets a recorded outcome, but not always a run"
      - "only on the latest due time of the past hour"
    reading: The history has no gap after all sidecars were killed, even if the outage outlasts its retention.
    tests:
      - tests/end_to_end/test_guarantees.py::test_outage_of_all_sidecars_leaves_no_gap
      - tests/duties/test_scheduler.py::test_outage_beyond_history_age_records_every_due_time
      - tests/scheduling/test_misfires.py::test_latest_policy_ignores_times_outside_window
      - tests/scheduling/test_misfires.py::test_times_older_than_default_window_are_missed

  - quotes:
      - "By default, the history keeps 100 entries of each outcome for up to 30 days, and held occurrences until you decide"
    reading: A job needs no option for this, successes cannot push out a failure, and a hold does not expire.
    tests:
      - tests/docs/test_promises.py::test_default_history_keeps_100_for_30_days
      - tests/services/translate/test_job_specs.py::test_omitted_fields_get_defaults

  - quotes:
      - "is not restarted after a crash"
    reading: An idle replica does not take the run over.
    tests:
      - tests/end_to_end/test_guarantees.py::test_crashed_at_most_once_run_stays_partial

  - quotes:
      - "A finished effect is not repeated within its occurrence"
      - "A new occurrence emails all three again"
    reading: A receiver that removes no duplicates counts one email each, through kills, freezes and deploys.
    tests:
      - tests/end_to_end/test_guarantees.py::test_crash_repeats_plain_code_but_no_email
      - tests/chaos/emails/test_scenario.py::test_every_customer_gets_exactly_one_email
      - tests/typescript/test_emails.py::test_every_customer_gets_exactly_one_email
      - tests/end_to_end/test_guarantees.py::test_kill_switch_stops_effects_but_no_blocking_call

  - quotes:
      - "An effect in doubt waits for an answer"
    reading: The email arrived just before SIGKILL. It is not sent again, and the answer lets the job finish.
    tests:
      - tests/end_to_end/test_guarantees.py::test_crash_inside_an_email_waits_for_review
      - tests/docs/test_guides.py::test_lookup_settles_charge_in_doubt
      - tests/chaos/emails/test_scenario.py::test_every_customer_gets_exactly_one_email
      - tests/typescript/test_emails.py::test_every_customer_gets_exactly_one_email

  - quotes:
      - "An effect is repeated only on its author's word"
    reading: A write before a rejection happens once, unless an option allows more. With `one_write`, a 429 needs nobody.
    tests:
      - tests/docs/test_replay_guarantees.py::test_unseen_write_repeats_only_on_authors_word
      - tests/docs/test_reviews.py::test_program_needs_no_avoidable_review
      - tests/recipes/test_reviews.py::test_tutorial_needs_no_avoidable_review
      - tests/typescript/test_package.py::test_an_invoice_is_validated_traced_and_charged_once

  - quotes:
      - "Nor does a run that would continue on state that it knows to be incomplete"
    reading: No later effect acts on the missing value.
    tests:
      - tests/docs/test_replay_guarantees.py::test_replay_without_its_receipt_is_held
      - tests/docs/test_replay_guarantees.py::test_replay_without_its_objects_receipt_is_held

  - quotes:
      - "A stored outcome answers only a call with the same inputs"
    reading: The customer is in `self` or a closure, or a key stays while the amount changes, also in the next occurrence.
    tests:
      - tests/docs/test_replay_guarantees.py::test_key_excuses_no_other_argument
      - tests/client/durable/test_inputs.py::test_step_runs_again_for_another_customer
      - tests/client/durable/test_inputs.py::test_effect_is_held_for_another_customer
      - tests/client/durable/test_inputs.py::test_later_occurrence_needs_the_same_inputs
      - tests/upgrade/test_stored_inputs.py::test_other_plain_argument_is_held_unless_it_varies

  - quotes:
      - "leave only a notice in `tenure explain`"
    reading: These runs succeed, and repeat nothing.
    tests:
      - tests/docs/test_replay_guarantees.py::test_key_merges_calls
      - tests/recipes/test_reviews.py::test_loop_continues_on_another_date

  - quotes:
      - "A run that has left an earlier attempt's path does not succeed until a person has answered, once"
    reading: A deploy or live data removes, inserts or changes an effect, with or without a key. One answer ends the hold.
    tests:
      - tests/end_to_end/test_guarantees.py::test_run_that_skips_ann_asks_once
      - tests/docs/test_replay_guarantees.py::test_changed_path_is_held_despite_keys
      - tests/client/durable/test_path.py::test_code_change_between_attempts_holds_occurrence_until_resolved
      - tests/chaos/emails/test_scenario.py::test_every_customer_gets_exactly_one_email

  - quotes:
      - "The triggers of a group start in order, and nothing overtakes one in silence"
    reading: Through crashes, an outage, a kill and a restore, no event of a ticket starts before an undecided earlier one.
    tests:
      - tests/end_to_end/test_webhooks.py::test_each_event_runs_once_and_in_order
      - tests/core/jobs/test_trigger_groups.py::test_no_start_overtakes_and_no_group_stalls
      - tests/core/jobs/test_trigger_groups.py::test_restore_holds_all_and_retries_keep_the_order

  - quotes:
      - "Accepted work waits for space"
    reading: A full store uses no attempt and repeats no email, and work that can never fit is held.
    tests:
      - tests/client/durable/test_full_stores.py::test_four_emails_wait_for_keys_to_leave
      - tests/core/jobs/test_space_waits.py::test_write_that_can_never_fit_is_held

  - quotes:
      - "A finished step is reused while its result is stored"
    reading: The model server charges once for each finished step, and a lost result repeats no effect.
    tests:
      - tests/chaos/emails/test_scenario.py::test_every_customer_gets_exactly_one_email
      - tests/typescript/test_emails.py::test_every_customer_gets_exactly_one_email
      - tests/client/models/loops/test_eviction.py::test_retry_after_eviction_repeats_no_effect
      - tests/client/durable/test_path.py::test_lost_step_result_holds_occurrence_instead_of_repeating_effect

  - quotes:
      - "Tenure does not detect an action outside an effect"
      - "Protection also ends when a record expires"
    reading: These runs succeed with repeated or lost work, and a key is free again once its record expires.
    tests:
      - tests/end_to_end/test_guarantees.py::test_crash_repeats_plain_code_but_no_email
      - tests/docs/test_replay_guarantees.py::test_variable_left_empty_goes_unnoticed
      - tests/docs/test_replay_guarantees.py::test_unseen_write_repeats_only_on_authors_word
      - tests/core/coordination/test_records.py::test_all_records_expire_at_exact_retention_time
      - tests/client/durable/test_operations.py::test_new_occurrence_repeats_effect_lost_in_restore

  - quotes:
      - "The client tells a handler to stop before the cluster reassigns its run, and a replaced attempt starts no new effect"
      - "The agent freezes for longer than its TTL"
      - "The handler does not stop after its `timeout`"
    reading: A handler that never checks for its stop continues, but cannot send even an email that nobody has sent yet.
    tests:
      - tests/end_to_end/test_guarantees.py::test_replaced_handler_continues_but_sends_nothing
      - tests/client/jobs/test_worker_sidecar.py::test_partitioned_worker_is_replaced_and_late_report_ignored
      - tests/client/jobs/test_deadlines.py::test_an_agent_that_wakes_from_a_freeze_starts_no_run_that_it_has_lost
      - clients/typescript/test/decorators.test.ts::an effect does not start after its run has ended

  - quotes:
      - "An effect has already begun when the session is lost. It may finish"
    reading: Its outcome is recorded, and the next attempt does not repeat it.
    tests:
      - tests/client/durable/test_late_outcomes.py::test_known_outcome_needs_no_person

  - quotes:
      - "The handler leaves a thread or a child process behind"
      - "which stops them"
    reading: A run ends without them, but a command ends with its timeout or its agent.
    tests:
      - tests/client/jobs/test_leftovers.py::test_threads_and_processes_do_not_delay_a_run
      - tests/client/jobs/commands/test_command_sidecar.py::test_timeout_and_shutdown_stop_only_commands
      - tests/client/jobs/commands/test_command_sidecar.py::test_command_lives_exactly_as_long_as_its_agent

  - quotes:
      - "no run, effect or leader of that name starts until you resume it"
      - "the command names the replica and exits with status 3"
    reading: This covers plain functions and blocked loops, and the command never reports a stop that has not happened.
    tests:
      - tests/end_to_end/test_guarantees.py::test_kill_switch_stops_effects_but_no_blocking_call
      - tests/end_to_end/test_guarantees.py::test_killed_handler_sends_nothing_during_its_grace
      - tests/client/election/test_leaders_sidecar.py::test_nobody_is_elected_under_a_switch
      - tests/cli/switches/test_leaders.py::test_killed_leader_stays_visible_until_resume
      - clients/typescript/test/worker.test.ts::acknowledges a kill only when the handler has stopped

  - quotes:
      - "Three voters tolerate the loss of one"
      - "Work continues by itself"
    reading: Work starts on two sidecars, stops on one, and returns without a restart of the agents.
    tests:
      - tests/end_to_end/test_guarantees.py::test_work_stops_without_a_majority_and_returns
      - clients/typescript/test/leader.test.ts::leaders and waits outlast a late sidecar and an outage beyond the TTL

  - quotes:
      - "show the last known state, marked as stale"
    reading: The ordinary commands and pages do so, without a flag.
    tests:
      - tests/cli/terminal/test_stale.py::test_a_former_leader_shows_its_last_known_state
      - tests/page/test_stale.py::test_a_banner_gives_the_age_of_the_state_and_actions_are_disabled

  - quotes:
      - "A sidecar's restart loses nothing that it acknowledged"
      - "Checksums detect a sidecar that decides differently"
    reading: This includes SIGKILL, a single node, and a power cut that discards unsynced writes (of all nodes in the simulator).
    tests:
      - tests/end_to_end/test_restarts.py::test_restart_loses_nothing
      - chaos/live/scenarios/regression/all-at-once.yaml::power-cut
      - tests/chaos/sim/test_simulation.py::test_short_campaign_has_no_violations
      - tests/deploy/guest/checks.py::test_systemd_single
      - tests/end_to_end/test_restarts.py::test_follower_with_a_bug_is_repaired

  - quotes:
      - "A stored key never looks new, and keeps its result until it expires"
    reading: That holds through restarts, copies, an upgrade and a full disk.
    tests:
      - tests/core/coordination/test_sealed_records.py::test_place_of_a_row_changes_no_answer
      - tests/end_to_end/test_sealed_keys.py::test_keys_survive_restart_and_restore
      - tests/sealed/test_kills.py::test_follower_killed_in_transfers_loses_no_key
      - tests/sealed/test_disk_limit.py::test_full_disk_is_an_outage_until_it_grows
      - tests/upgrade/test_sealed_keys.py::test_full_store_upgrades_under_load

  - quotes:
      - "It may lose any other write in a crash"
    reading: A power loss before any sync loses no acknowledged key, whichever unsynced writes it drops.
    tests:
      - tests/sealed/test_power_loss.py::test_only_voter_survives_power_loss_at_each_sync
      - tests/sealed/test_power_loss.py::test_follower_survives_power_loss_at_each_sync_of_a_copy

  - quotes:
      - "A node that reads a damaged one answers nothing from it"
      - "Each node therefore compares all its keys with the replicated totals"
    reading: A flipped bit or a zeroed page gives no wrong answer, and the scrub finds each old or misplaced page that hides a key.
    tests:
      - tests/consensus/sealed/test_damage.py::test_flipped_bit_is_noticed_or_harmless
      - tests/consensus/sealed/test_damage.py::test_zeroed_page_is_noticed_or_harmless
      - tests/consensus/sealed/test_damage.py::test_scrub_finds_each_lost_write_that_hides_a_key
      - tests/end_to_end/test_sealed_keys.py::test_damaged_node_answers_nothing_wrong_and_heals
      - tests/end_to_end/test_sealed_keys.py::test_damaged_single_node_stops_and_stays_stopped

  - quotes:
      - "A run lasts at most seven days"
    reading: A week is accepted, and a longer timeout is rejected rather than shortened.
    tests:
      - tests/end_to_end/test_guarantees.py::test_timeout_is_at_most_seven_days
