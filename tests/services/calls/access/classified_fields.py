"""The request fields that ``authority.NEEDS_OPERATOR`` does not list, and why they need no rule there.

Each field is listed exactly once, as ``Message: field field``, without the suffix ``Request``.
"""

# Rules that depend on the state or on the caller's tenant. The named file enforces each.
GUARDED = {
    "Needs the right to end every pause over the job (occurrences.py).": """
        TriggerJob: despite_pause
        TriggerJobOnce: despite_pause
    """,
    "Changing a switch needs the role that set it (switches.py). Only an operator stops a protected job.": """
        SetSwitch: job mode expires_after_ms reason_for_switch_id
        ClearSwitch: switch_id
    """,
    "Only an operator retries what an operator or approver ended, or what may have run (retries.py).": """
        RetryOccurrence: job due_wall_ms sequence repeat_at_most_once nothing_since_backup drop_from_step
    """,
    "Ignored unless the caller is an operator (services/jobs.py).": "DeleteJob: block_definitions",
    "An agent cannot use a session that an operator opened (caller.py). A tenant's agents trust each other.": """
        Attach: session_id
        RenewSession: session_id
        CloseSession: session_id
        ReportStalls: session_id
        AcquireLease: session_id
        CheckpointLease: session_id
        BeginRecord: session_id
        CompleteRecord: session_id
        FailRecord: session_id
        ApplyJobs: session_id
        ServeJobs: session_id
        ClaimRun: session_id
        CheckpointRun: session_id
        SaveStep: session_id
        ReportCalls: session_id
        CompleteRun: session_id
        FailRun: session_id
        AcknowledgeInterrupt: session_id
        ExtendShare: session_id
    """,
    "An agent cannot report for an operator's session, or after a resolution or a restore (late_outcomes.py).": """
        CompleteRecord: lost_session_id
        FailRecord: lost_session_id
    """,
    "Each item is admitted like a call of its own (caller.py, services/apply_file.py).": """
        ApplyFile: limits budgets apply rollback
        ApplyJobs: jobs
        Connect: attach operations
        Attach: open
        Operation: acquire_lease release_lease transfer_lease check_lease get_lease begin_record complete_record
            fail_record get_record close_session serve_jobs checkpoint_run complete_run fail_run acknowledge_interrupt
            apply_jobs trigger_job get_job extend_share save_step get_step report_calls report_stalls checkpoint_lease
            list_budgets set_budget
    """,
    "Only a fleet limit trusts tenants (services/limits.py).": "SetLimit: trusted_tenants",
    "An access token gets at most its creator's role (services/access.py).": "CreateToken: role",
    "An approval to exceed a fleet budget needs an operator of all tenants (approvals.py).": """
        DecideApproval: approval_id
        CreateApprovalLink: approval_id
    """,
    "The link is the credential, for one approval (services/approvals.py).": """
        OpenApprovalLink: link
        RedeemApprovalLink: link decision
    """,
    "Only an operator sets these options, or gives a protected job another payload or a group (protection.py).": """
        JobSpec: protected free
        TriggerJob: payload group
        TriggerJobOnce: payload group
    """,
    "An agent may define and delete its tenant's jobs, unless they are protected (protection.py, jobs.py).": """
        DeleteJob: name
        ApplyJobs: from_code
        JobDefinition: name spec expected_revision source is_edit clears_limits
        JobSpec: owner runbook_url description schedule jitter_ms misfire_policy catch_up_max catch_up_window_ms
            starting_deadline_ms overlap_policy buffer_max concurrent_max timeout_ms interrupt_grace_ms delivery
            on_holder_loss retry priority labels selector payload estimated_cost_micros mode canary history_count
            history_age_ms pause_after_failures remove_when_over expected_by expected_within_ms limits on_failure
            on_missed on_recovery budget estimated_tokens approval max_cost_micros max_tokens enabled
            replica_backoff
        Schedule: cron interval once_wall_ms manual once_after_ms zone dst_policy start_wall_ms end_wall_ms exclude
        IntervalSchedule: every_ms anchor_wall_ms
        RetryPolicy: attempts_max initial_ms multiplier_percent max_ms jitter_percent on_failure on_timeout
        SelectorTerm: key values
        Canary: percent label value
    """,
    "The stricter policy judges a change, and only an operator's target gets links (approvals.py).": """
        ApprovalPolicy: required within_ms otherwise notify
    """,
}

# Fields that mean the same in every message. Admission confines ``tenant`` to the caller's tenants. ``actor`` and
# ``reason`` are unverified notes that grant nothing. A dry run needs the same rights as the change.
COMMON = ("tenant", "actor", "reason", "request_id", "dry_run", "consistency", "page_size", "page_token")

# Fields that need only the role of their method, by the reason why.
UNRESTRICTED = {
    "Selects what to read, or what a dry run assumes.": """
        CheckAccess: call job_tenant job of_tenant
        ListChanges: since_wall_ms object call person
        GetOverview: search conditions group_id omit_troubled
        Watch: from_revision kinds subject_prefix
        GetSession: session_id
        CheckLease: name token
        GetLease: name
        ListLeases: prefix
        ObserveLease: name
        GetRecord: key page_keys
        ListRecords: prefix state
        GetJob: name
        ListJobs: prefix
        ListJobRevisions: name
        PreviewJob: name schedule count from_wall_ms definition
        ListOccurrences: job state held_only job_prefix ended_since_wall_ms doubt trigger_key newest_first
            omit_plain_successes group
        DoubtKind: function cause call_hold
        ExplainOccurrence: job due_wall_ms
        GetStory: job due_wall_ms sequence
        GetStoredValue: job due_wall_ms sequence key
        GetOccurrence: job due_wall_ms sequence key wait_ms
        GetRun: run_id
        ListRuns: job
        GetStep: run_id key page_start
        GetSwitch: switch_id
        ListSwitches: include_ended
        ListApprovals: job approval_id job_prefix
        ListBudgets: name search
        ApplyJobs: earlier_growth
        JobGrowth: job_count job_bytes
    """,
    "Concerns only the session's own stream, leases and work. Switches, limits and budgets still apply.": """
        OpenSession: info ttl_ms disconnect_grace_ms
        AgentInfo: agent version host labels
        Connect: keep_alive acknowledged_id cancelled_ids
        Attach: generation socket_id
        Operation: id timeout_ms
        KeepAlive: id
        AcquireLease: name capacity wait_ms priority lock_delay_ms metadata steps_down
        ReportStalls: stalls
        Stall: cause lease job detail duration_ms
        CloseSession: expired
        CheckpointLease: name token state sequence
        ReleaseLease: name token end error
        TransferLease: name token to_session_id stop_timeout_ms
        ServeJobs: jobs slots plain_keys follows_paths
        ClaimRun: jobs wait_ms
    """,
    "An agent defines its tenant's elections. A declaration ends no switch, and chooses no webhook.": """
        AcquireLease: election
        ElectionSpec: owner runbook_url
    """,
    "Queues work, which then passes switches, approvals, limits and budgets.": """
        TriggerJob: name traceparent follow_up
        TriggerJobOnce: name traceparent key retention_ms
        RetryOccurrence: attempt wake
    """,
    "Changes only the session's running attempt. A record that an operator resolved has none.": """
        BeginRecord: key fingerprint owner_loss retention_ms wait_ms fence name detail placement peek
        Placement: decorated key_definition inside stands_for arguments after_loss whole_path job_scope inputs
        Fence: lease_name token
        CompleteRecord: key attempt result
        FailRecord: key attempt retryable error took_effect in_doubt rejected
    """,
    "Reports on the session's own run. No report restarts an interrupted run or undoes an operator's correction.": """
        CheckpointRun: run_id token state
        SaveStep: run_id token key name detail result not_stored duration_ms journal_page
        ReportCalls: run_id token calls
        Call: number kind state key name detail depth offset_ms duration_ms cost error arguments traceback fatal
            has_result notice keyed
        CompleteRun: run_id token result result_type not_kept spent in_doubt calls
        FailRun: run_id token error retryable retry_after_ms worker_stopped not_now spent needed nothing_done in_doubt
            delay_source actions replayed_errors handed_over provider_failed stops_group
        Action: key function arguments effect job_scope
        AcknowledgeInterrupt: run_id token detail spent in_doubt
        ExtendShare: run_id token spent needed wanted in_doubt share_version in_use
        SettleRun: run_id spent in_doubt
        Cost: usd_micros tokens causes
        CostCause: code count text
    """,
    "Priority orders only the tenant's own queue. A hold only grows, and reaches the fleet only if trusted.": """
        TakeFromLimit: name requests tokens wait_ms priority run_id
        HoldLimit: name agent
    """,
    "Is an operator's decision within the request's tenant. A parent in the fleet only adds a cap.": """
        CreateToken: name sha256 expires_after_ms
        RevokeToken: name cascade id
        DecideApproval: decision
        TrustApprovalTarget: job notify
        SetBudget: name spec source
        BudgetSpec: caps zone parent all_jobs when_spent default_estimate owner runbook_url notify
        BudgetCap: unit window amount
        RaiseBudget: name by for_ms
        ExactCost: usd_micros tokens
        SetLimit: name bounds source
        Bounds: runs_at_once starts_per_minute requests_per_minute tokens_per_minute
        ResolveRecord: key attempt resolution result error new_path stopped_before
        RollbackJob: name to_revision
        BackfillJob: name from_wall_ms to_wall_ms repeat_forgotten repeat_at_most_once
        ResolveOccurrence: job due_wall_ms sequence attempt resolution result error
        InterruptRun: run_id job due_wall_ms sequence
        RetireElection: name
        SetTenantHooks: hooks
        TestHooks: job url
        Hooks: on_failure on_missed on_recovery
    """,
    "Is an administrator's decision.": """
        TransferLeadership: to_node_id
        RaiseFeatureLevel: level
        ChangeMember: action node_id address
        SetTenantShares: shares
    """,
}
