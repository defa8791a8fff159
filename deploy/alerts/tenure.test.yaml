# Series as sidecars export them, and which alerts they fire. Minutes are counted from the start.
rule_files: [tenure.rules.yaml]
evaluation_interval: 15s
tests:
  - name: the first missed due time fires, once for all nodes, and names owner and runbook
    interval: 15s
    input_series: &jobs
      - series: tenure_job_info{instance="n1",tenant="t",job_name="invoice",owner="billing",runbook_url="https://r.example/i"}
        values: 1x200
      - series: tenure_job_info{instance="n2",tenant="t",job_name="invoice",owner="billing",runbook_url="https://r.example/i"}
        values: 1x200
      - series: tenure_job_due_times_total{instance="n1",tenant="t",job_name="invoice",owner="billing",outcome="missed"}
        values: 0x40 1x160
      - series: tenure_job_due_times_total{instance="n2",tenant="t",job_name="invoice",owner="billing",outcome="missed"}
        values: 0x40 1x160
    alert_rule_test:
      - {eval_time: 9m, alertname: TenureJobMissed, exp_alerts: []}
      - eval_time: 11m
        alertname: TenureJobMissed
        exp_alerts:
          - exp_labels: &billing
              {tenant: t, job_name: invoice, owner: billing, runbook_url: "https://r.example/i", severity: critical}
            exp_annotations:
              summary: invoice of billing did not run when it was due
              next: tenure job occurrences 't/invoice' --state missed
              repair: tenure job retry 't/invoice' --reason 'the cause is fixed'
              page: "http://127.0.0.1:8322/#/job/t/invoice"
              runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobMissed"
      - {eval_time: 30m, alertname: TenureJobMissed, exp_alerts: []}

  - name: commands quote the job name for a shell
    interval: 15s
    input_series:
      - series: tenure_job_info{tenant="t",job_name="ann's $bill",owner="billing",runbook_url="https://r.example/i"}
        values: 1x40
      - series: tenure_job_due_times_total{tenant="t",job_name="ann's $bill",owner="billing",outcome="failed"}
        values: 0x8 1x32
    alert_rule_test:
      - eval_time: 5m
        alertname: TenureJobFailed
        exp_alerts:
          - exp_labels: {tenant: t, job_name: ann's $bill, owner: billing, runbook_url: "https://r.example/i", severity: warning}
            exp_annotations:
              summary: ann's $bill of billing has failed, retries included
              next: tenure job occurrences 't/ann'"'"'s $bill' --state failed
              repair: tenure job retry 't/ann'"'"'s $bill' --reason 'the cause is fixed'
              page: "http://127.0.0.1:8322/#/job/t/ann's $bill"
              runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobFailed"

  - name: an election with an owner fires once for all nodes, until it recovers
    interval: 15s
    input_series:
      - series: tenure_election_alerting{instance="n1",tenant="t",election="ann's",owner="mail",runbook_url="https://r.example/p",problem="no_leader"}
        values: _x20 1x20 stale
      - series: tenure_election_alerting{instance="n2",tenant="t",election="ann's",owner="mail",runbook_url="https://r.example/p",problem="no_leader"}
        values: _x20 1x20 stale
      - series: tenure_election_problem{instance="n1",tenant="t",election="ownerless",problem="failing"}
        values: 1x60
    alert_rule_test:
      - {eval_time: 4m, alertname: TenureElectionUnhealthy, exp_alerts: []}
      - eval_time: 6m
        alertname: TenureElectionUnhealthy
        exp_alerts:
          - exp_labels: {tenant: t, election: ann's, owner: mail, runbook_url: "https://r.example/p", problem: no_leader, severity: critical}
            exp_annotations:
              summary: "election ann's of mail: no leader"
              next: tenure lease get --tenant t -- 'ann'"'"'s'
              page: "http://127.0.0.1:8322/#/election/t/ann's"
              runbook_url: "http://127.0.0.1:8322/#/runbook/TenureElectionUnhealthy"
      - {eval_time: 11m, alertname: TenureElectionUnhealthy, exp_alerts: []}

  - name: a job that nobody works for fires within minutes, unless it is stopped or never due
    interval: 15s
    input_series:
      - series: tenure_job_info{tenant="t",job_name="invoice",owner="billing",runbook_url="https://r.example/i"}
        values: 1x40
      - {series: 'tenure_job_workers{tenant="t",job_name="invoice",owner="billing"}', values: 1x8 0x32}
      - {series: 'tenure_job_next_due_timestamp_seconds{tenant="t",job_name="invoice",owner="billing"}', values: 9999x40}
      - {series: 'tenure_job_stopped{tenant="t",job_name="invoice",owner="billing"}', values: 0x24 1x16}
      - {series: 'tenure_job_workers{tenant="t",job_name="by-hand",owner="billing"}', values: 0x40}
      - {series: 'tenure_job_next_due_timestamp_seconds{tenant="t",job_name="by-hand",owner="billing"}', values: 0x40}
      - {series: 'tenure_job_stopped{tenant="t",job_name="by-hand",owner="billing"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 2m, alertname: TenureJobWithoutWorker, exp_alerts: []}
      - eval_time: 5m
        alertname: TenureJobWithoutWorker
        exp_alerts:
          - exp_labels: *billing
            exp_annotations:
              summary: no agent works for invoice of billing
              next: tenure session ls --tenant t
              page: "http://127.0.0.1:8322/#/job/t/invoice"
              runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobWithoutWorker"
      - {eval_time: 7m, alertname: TenureJobWithoutWorker, exp_alerts: []}

  - name: failed, late and held
    interval: 15s
    input_series:
      - series: tenure_job_info{tenant="t",job_name="invoice",owner="billing",runbook_url="https://r.example/i"}
        values: 1x60
      - series: tenure_job_due_times_total{tenant="t",job_name="invoice",owner="billing",outcome="failed"}
        values: 0x8 1x52
      - {series: 'tenure_job_waiting_since_timestamp_seconds{tenant="t",job_name="invoice",owner="billing"}', values: 60x60}
      - {series: 'tenure_job_unknown{tenant="t",job_name="invoice",owner="billing"}', values: 0x8 2x52}
      - {series: 'tenure_job_expected_by_timestamp_seconds{tenant="t",job_name="invoice",owner="billing"}', values: 120x60}
      - {series: 'tenure_job_stopped{tenant="t",job_name="invoice",owner="billing"}', values: 0x60}
    promql_expr_test:
      - expr: count by (alertname, owner, runbook_url) (ALERTS{alertstate="firing",alertname!="TenureAway"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, owner, runbook_url) (ALERTS{alertstate="firing",alertname!="TenureAway"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="TenureJobFailed", owner="billing", runbook_url="https://r.example/i"}', value: 1}
          - {labels: '{alertname="TenureJobLate", owner="billing", runbook_url="https://r.example/i"}', value: 1}
          - {labels: '{alertname="TenureJobNotDoneInTime", owner="billing", runbook_url="https://r.example/i"}', value: 1}
          - {labels: '{alertname="TenureJobHeld", owner="billing", runbook_url="https://r.example/i"}', value: 1}

  - name: the objective
    interval: 1m
    input_series:
      - series: tenure_job_due_times_total{tenant="t",job_name="a",owner="billing",outcome="succeeded"}
        values: 0+9x120
      - series: tenure_job_due_times_total{tenant="t",job_name="a",owner="billing",outcome="failed"}
        values: 0+1x120
      - series: tenure_job_due_times_total{tenant="t",job_name="b",owner="research",outcome="succeeded"}
        values: 0+9x120
    promql_expr_test:
      - expr: tenure:due_times_kept:ratio1d
        eval_time: 60m
        exp_samples:
          - {labels: 'tenure:due_times_kept:ratio1d{tenant="t", owner="billing"}', value: 0.9}
          - {labels: 'tenure:due_times_kept:ratio1d{tenant="t", owner="research"}', value: 1}
      - expr: count by (alertname, owner) (ALERTS{alertstate="firing",alertname="TenureObjectiveMissed"})
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="TenureObjectiveMissed", owner="billing"}', value: 1}

  - name: all nodes are gone
    interval: 15s
    input_series:
      - {series: 'tenure_ready{instance="n1"}', values: 1x8 stale}
    alert_rule_test:
      - {eval_time: 2m, alertname: TenureAway, exp_alerts: []}
      - eval_time: 5m
        alertname: TenureAway
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: no node of Tenure answers Prometheus
              next: tenure status
              runbook_url: "http://127.0.0.1:8322/#/runbook/TenureAway"

  - name: a cluster in which everything else is wrong
    interval: 15s
    input_series:
      - {series: 'tenure_ready{instance="n1"}', values: 0x80}
      - {series: 'tenure_scheduler_running{instance="n1"}', values: 0x80}
      - {series: 'tenure_state_differs{instance="n1"}', values: 1x80}
      - {series: 'tenure_log_sync_seconds_bucket{instance="n1",le="0.1"}', values: 0x80}
      - {series: 'tenure_log_sync_seconds_bucket{instance="n1",le="0.5"}', values: 0+10x80}
      - {series: 'tenure_log_sync_seconds_bucket{instance="n1",le="+Inf"}', values: 0+10x80}
      - {series: 'tenure_disk_free_bytes{instance="n1"}', values: 100x80}
      - {series: 'tenure_disk_reserve_bytes{instance="n1"}', values: 90x80}
      - {series: 'tenure_limit_used_ratio{instance="n1",limit="jobs"}', values: 0.9x80}
      - {series: 'tenure_shed_total{instance="n1",cause="queue"}', values: 0+1x80}
      - {series: 'tenure_certificate_expires_timestamp_seconds{instance="n1",setting="peer_tls_cert"}', values: 1000x80}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TenureNotReady"}', value: 1}
          - {labels: '{alertname="TenureStandsStill"}', value: 1}
          - {labels: '{alertname="TenureStateDiffers"}', value: 1}
          - {labels: '{alertname="TenureDiskSlow"}', value: 1}
          - {labels: '{alertname="TenureDiskNearlyFull"}', value: 1}
          - {labels: '{alertname="TenureLimitNearlyReached"}', value: 1}
          - {labels: '{alertname="TenureOverloaded"}', value: 1}
          - {labels: '{alertname="TenureCertificateEnds"}', value: 1}

  - name: a difference that was repaired between two scrapes alerts for a while
    interval: 1m
    input_series:
      - {series: 'tenure_state_differed_timestamp_seconds{instance="n1"}', values: 0 60x40}
      - {series: 'tenure_state_differed_timestamp_seconds{instance="n2"}', values: 0x41}
    promql_expr_test:
      - expr: count(ALERTS{alertname="TenureStateDiffers", alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{}', value: 1}
      - expr: count(ALERTS{alertname="TenureStateDiffers"})
        eval_time: 35m
        exp_samples: []

  - name: the disk alert fires far above the reserve if the next snapshot is large
    interval: 1m
    input_series:
      - {series: 'tenure_disk_free_bytes{instance="n1"}', values: 1300 1100}
      - {series: 'tenure_disk_needed_bytes{instance="n1"}', values: 1189 1189}
      - {series: 'tenure_disk_reserve_bytes{instance="n1"}', values: 64 64}
    promql_expr_test:
      - expr: count(ALERTS{alertname="TenureDiskNearlyFull"})
        eval_time: 0m
        exp_samples: []
      - expr: count(ALERTS{alertname="TenureDiskNearlyFull", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: budgets, approvals and shared limits are quiet at first, and fire when the trouble lasts
    interval: 1m
    input_series:
      - {series: 'tenure_budget_allowed{budget="all",unit="usd",window="day"}', values: 10x40}
      - {series: 'tenure_budget_spent{budget="all",unit="usd",window="day"}', values: 7x10 9x30}
      - {series: 'tenure_budget_waiting{tenant="t",budget="waits"}', values: 0x8 1x32}
      - {series: 'tenure_budget_skipped_total{tenant="t",budget="skips"}', values: 4x35 5x5}
      - {series: 'tenure_job_info{tenant="t",job_name="j",owner="o",runbook_url="https://r.example/j"}', values: 1x40}
      - {series: 'tenure_job_unreported_runs{tenant="t",job_name="j",owner="o"}', values: 2x10 3x30}
      - {series: 'tenure_job_approvals{tenant="t",job_name="j",owner="o"}', values: 1x40}
      - {series: 'tenure_shared_limit_held{tenant="t",limit="busy"}', values: 1x40}
      - {series: 'tenure_shared_limit_held{tenant="t",limit="seldom"}', values: 0x38 1x2}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing",alertname=~"Tenure(Budget|Cost|Approval|Shared).*"})
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="TenureBudgetNearlySpent"}', value: 1}
          - {labels: '{alertname="TenureBudgetSpent"}', value: 2}
          - {labels: '{alertname="TenureCostNotReported"}', value: 1}
          - {labels: '{alertname="TenureApprovalWaits"}', value: 1}
          - {labels: '{alertname="TenureSharedLimitHeld"}', value: 1}
    alert_rule_test:
      - eval_time: 12m
        alertname: TenureBudgetNearlySpent
        exp_alerts:
          - exp_labels: {budget: all, severity: warning}
            exp_annotations:
              summary: budget all is 90% spent
              next: tenure budget ls
              page: "http://127.0.0.1:8322/#/budgets"
              runbook_url: "http://127.0.0.1:8322/#/runbook/TenureBudgetNearlySpent"
