# Alert rules for Prometheus, to be copied as they are. `make test-alerts` causes each problem, and sees its alert fire and clear.
#
# Every node says the same of jobs, so the rules take the highest value, and count nothing twice. Alerts about a job carry its
# tenant, name, owner, and its own runbook as the label `runbook_url`. The annotation `runbook_url` says what to do about the alert
# itself: a section of docs/operate/runbook-jobs.md, as every sidecar's page shows it. If you reach the page by another address than
# http://127.0.0.1:8322, put that one here.
#
# The annotation `next` is the command to start with, and `repair` is the command to run once the cause is fixed. Both quote the
# job name for a shell.
#
# Jobs beyond `metrics_jobs_max` share one alert for each tenant, without a name or an owner. Its `next` finds them.
#
# The target labels `cluster`, `namespace` and `job` tell clusters apart. Each may be missing, but must be equal on all voters of one.
groups:
  - name: tenure-jobs
    rules:
      # A node that replays its log or is partitioned reports an outdated state. Without a majority, there is no newer one.
      # The rules that depend on this at once are in its group, so that they are evaluated after it.
      - record: tenure:node_behind
        expr: >-
          tenure_raft_leader_contact_seconds < 0
          or (tenure_raft_leader_contact_seconds > 30 and on (cluster, namespace, job) (tenure_raft_leader_contact_seconds >= 0 <= 30))

      - record: tenure:job_runbook
        expr: topk by (cluster, namespace, job, tenant, job_name, owner) (1, max by (cluster, namespace, job, tenant, job_name, owner, runbook_url) (tenure_job_info unless on (cluster, namespace, job, instance) tenure:node_behind))

      - alert: TenureJobMissed
        expr: >-
          (time() - max by (cluster, namespace, job, tenant, job_name, owner)
          (tenure_job_last_failure_timestamp_seconds{outcome="missed"} unless on (cluster, namespace, job, instance) tenure:node_behind) < 600)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} did not run when it was due"
          next: >-
            {{ if $labels.job_name -}}
            tenure job occurrences '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}' --state missed
            {{- else }}tenure job occurrences --tenant {{ $labels.tenant }} --since 1h --state missed{{ end }}
          repair: >-
            {{ if $labels.job_name -}}
            tenure job retry '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}' --reason 'the cause is fixed'
            {{- end }}
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobMissed"

      - alert: TenureJobFailed
        expr: >-
          (time() - max by (cluster, namespace, job, tenant, job_name, owner, outcome)
          (tenure_job_last_failure_timestamp_seconds{outcome!="missed"} unless on (cluster, namespace, job, instance) tenure:node_behind) < 600)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} {{ if eq $labels.outcome `failed` }}has failed, retries included{{ else }}ended without a known outcome{{ end }}"
          next: >-
            {{ if $labels.job_name -}}
            tenure job occurrences '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}' --state {{ $labels.outcome }}
            {{- else }}tenure job occurrences --tenant {{ $labels.tenant }} --since 1h --state {{ $labels.outcome }}{{ end }}
          repair: >-
            {{ if and $labels.job_name (eq $labels.outcome `failed`) -}}
            tenure job retry '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}' --reason 'the cause is fixed'
            {{- end }}
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobFailed"

      - alert: TenureJobWithoutWorker
        expr: >-
          (max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_workers unless on (cluster, namespace, job, instance) tenure:node_behind) == 0
          and max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_next_due_timestamp_seconds unless on (cluster, namespace, job, instance) tenure:node_behind) > 0
          and max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_stopped unless on (cluster, namespace, job, instance) tenure:node_behind) == 0)
          + on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no agent works for {{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }}"
          next: "tenure {{ if $labels.job_name }}session ls{{ else }}status{{ end }} --tenant {{ $labels.tenant }}"
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobWithoutWorker"

      - alert: TenureJobLate
        expr: >-
          (time() - (max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_waiting_since_timestamp_seconds unless on (cluster, namespace, job, instance) tenure:node_behind) > 0) > 180)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        for: 2m  # Five minutes in all. A long run that is handed over in a deploy keeps its old place in the queue.
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} has waited {{ $value | humanizeDuration }} for a run"
          next: >-
            {{ if $labels.job_name -}}
            tenure explain '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}'
            {{- else }}tenure status --tenant {{ $labels.tenant }}{{ end }}
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobLate"

      - alert: TenureJobNotDoneInTime
        expr: >-
          ((time() - (max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_expected_by_timestamp_seconds unless on (cluster, namespace, job, instance) tenure:node_behind) > 0) > 0)
          and max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_stopped unless on (cluster, namespace, job, instance) tenure:node_behind) == 0)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} should have succeeded {{ $value | humanizeDuration }} ago"
          next: >-
            {{ if $labels.job_name -}}
            tenure explain '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}'
            {{- else }}tenure status --tenant {{ $labels.tenant }}{{ end }}
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobNotDoneInTime"

      - alert: TenureJobHeld
        expr: >-
          (max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_unknown unless on (cluster, namespace, job, instance) tenure:node_behind) > 0)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} has occurrences held for review"
          next: "tenure job held --tenant {{ $labels.tenant }}"
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureJobHeld"

      - alert: TenureGroupsStopped
        expr: >-
          (max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_stopped_groups unless on (cluster, namespace, job, instance) tenure:node_behind) > 0)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} has stopped groups: {{ $value }}, and events behind their holds:
            {{ range printf `max by (cluster, namespace, job) (tenure_job_waiting_behind_holds{cluster=%q,namespace=%q,job=%q,tenant=%q,job_name=%q})` $labels.cluster $labels.namespace $labels.job $labels.tenant $labels.job_name | query }}{{ value . }}{{ end }}
          next: "tenure job held --tenant {{ $labels.tenant }}"
          repair: >-
            {{ if $labels.job_name -}}
            tenure job retry '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}' --all --state held --reason 'the cause is fixed'
            {{- end }}
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureGroupsStopped"

      - alert: TenureKeysInDoubt
        expr: max by (cluster, namespace, job, tenant) (tenure_keys_in_doubt unless on (cluster, namespace, job, instance) tenure:node_behind) > 0
        labels: {severity: warning}
        annotations:
          summary: "tenant {{ $labels.tenant }} has keys in doubt outside jobs"
          next: "tenure dedup ls --state unknown --tenant {{ $labels.tenant }}"
          page: "http://127.0.0.1:8322/#/"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureKeysInDoubt"

      # The objective: 99 of 100 due times that were not skipped on purpose succeed.
      - record: tenure:due_times_kept:ratio1d
        expr: >-
          max by (cluster, namespace, job, tenant, owner) (increase(tenure_owner_due_times_total{outcome="succeeded"}[1d]))
          / (sum by (cluster, namespace, job, tenant, owner) (max by (cluster, namespace, job, tenant, owner, outcome) (increase(tenure_owner_due_times_total{outcome=~"succeeded|failed|missed"}[1d]))) > 0)

      - alert: TenureObjectiveMissed
        expr: tenure:due_times_kept:ratio1d < 0.99
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "only {{ $value | humanizePercentage }} of the due times of {{ or $labels.owner `other owners` }} succeeded in a day"
          next: "tenure job ls --tenant {{ $labels.tenant }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureObjectiveMissed"

      # The sidecars decide what alerts: only an election with an owner does, and "no_leader" only after five minutes.
      # A family of ten or more alerts as one, under a name such as connector:*.
      - alert: TenureElectionUnhealthy
        expr: max by (cluster, namespace, job, tenant, election, owner, runbook_url, problem) (tenure_election_alerting unless on (cluster, namespace, job, instance) tenure:node_behind) > 0
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ if match `:\*$` $labels.election }}{{ $value }} in the election family{{ else }}election{{ end }}
            {{ $labels.election }} of {{ or $labels.owner `other owners` }}: {{ $labels.problem | reReplaceAll "_" " " }}
          next: >-
            {{ $name := $labels.election | reReplaceAll "'" `'"'"'` }}{{ if match `:\*$` $name -}}
            tenure lease ls --tenant {{ $labels.tenant }} -- '{{ $name | reReplaceAll `\*$` "" }}' | grep '{{ $labels.problem | reReplaceAll "_" " " }}'
            {{- else }}tenure lease get --tenant {{ $labels.tenant }} -- '{{ $name }}'{{ end }}
          page: "http://127.0.0.1:8322/#/{{ if not (match `:\\*$` $labels.election) }}election/{{ $labels.tenant }}/{{ $labels.election }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureElectionUnhealthy"

      - alert: TenureBudgetNearlySpent
        expr: >-
          max by (cluster, namespace, job, tenant, budget, owner) (tenure_budget_spent / (tenure_budget_allowed > 0) unless on (cluster, namespace, job, instance) tenure:node_behind) >= 0.8
        labels: {severity: warning}
        annotations:
          summary: "budget {{ $labels.budget }} is {{ $value | humanizePercentage }} spent"
          next: "tenure budget ls{{ with $labels.tenant }} --tenant {{ . }}{{ end }}"
          page: "http://127.0.0.1:8322/#/budgets"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureBudgetNearlySpent"

      - record: tenure:budget_skipped
        expr: max by (cluster, namespace, job, tenant, budget, owner) (tenure_budget_skipped_total unless on (cluster, namespace, job, instance) tenure:node_behind)

      - alert: TenureBudgetSpent
        expr: >-
          max by (cluster, namespace, job, tenant, budget, owner) (min_over_time(tenure_budget_waiting[5m])
          and tenure_budget_waiting and tenure_budget_waiting offset 5m unless on (cluster, namespace, job, instance) tenure:node_behind) > 0
          or tenure:budget_skipped - min_over_time(tenure:budget_skipped[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "jobs are blocked because budget {{ $labels.budget }} is exhausted"
          next: "tenure budget ls{{ with $labels.tenant }} --tenant {{ . }}{{ end }}"
          page: "http://127.0.0.1:8322/#/budgets"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureBudgetSpent"

      - alert: TenureCostNotReported
        expr: >-
          (max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_unreported_runs unless on (cluster, namespace, job, instance) tenure:node_behind) >= 3)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} has a budget and reports no cost"
          next: >-
            {{ if $labels.job_name -}}
            tenure job show '{{ $labels.tenant }}/{{ $labels.job_name | reReplaceAll "'" `'"'"'` }}'
            {{- else }}tenure job ls --tenant {{ $labels.tenant }} --json{{ end }}
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureCostNotReported"

      - alert: TenureApprovalWaits
        expr: >-
          (time() - max by (cluster, namespace, job, tenant, job_name, owner) (tenure_job_approval_asked_timestamp_seconds unless on (cluster, namespace, job, instance) tenure:node_behind) > 900)
          * on (cluster, namespace, job, tenant, job_name, owner) group_left (runbook_url) tenure:job_runbook
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.job_name `a job` }} of {{ or $labels.owner $labels.tenant }} waits for an approval"
          next: "tenure approval ls --tenant {{ $labels.tenant }}"
          page: "http://127.0.0.1:8322/#/{{ with $labels.job_name }}job/{{ $labels.tenant }}/{{ . }}{{ end }}"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureApprovalWaits"

      # Some limits have a series only during a hold, so this divides by the number of scrapes.
      - alert: TenureSharedLimitHeld
        expr: >-
          max by (cluster, namespace, job, tenant, limit) (sum_over_time(tenure_shared_limit_held[10m])
          / on (cluster, namespace, job, instance) group_left () max by (cluster, namespace, job, instance) (count_over_time(tenure_ready[10m])) unless on (cluster, namespace, job, instance) tenure:node_behind) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.limit }}limit {{ . }}{{ else }}a limit without a maximum{{ end }} is backing off most of the time"
          next: "tenure limit ls{{ with $labels.tenant }} --tenant {{ . }}{{ end }}"
          page: "http://127.0.0.1:8322/#/budgets"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureSharedLimitHeld"

  - name: tenure-cluster
    rules:
      # Beside other clusters, one is missed for a week while Prometheus has its targets, and otherwise for an hour.
      - alert: TenureAway
        expr: >-
          (group by (cluster, namespace, job) (last_over_time(tenure_ready[1h]) or (last_over_time(tenure_ready[1w]) and on (cluster, namespace, job) up == 0))
          unless on (cluster, namespace, job) tenure_ready)
          or on () absent(tenure_ready)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no node of Tenure answers Prometheus"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureAway"

      # Each voter has its own five minutes, so a rolling restart does not add up. A partitioned one is only "not ready".
      - alert: TenureVoterDown
        expr: max by (cluster, namespace, job, voter) (tenure_raft_voter_connected) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "voter {{ $labels.voter }} is down: stop no other"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureVoterDown"

      - alert: TenureNotReady
        expr: tenure_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureNotReady"

      - alert: TenureStandsStill
        expr: sum by (cluster, namespace, job) (tenure_scheduler_running) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "no node fires what is due: there is no leader, or its clock is not trusted"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureStandsStill"

      - alert: TenureStateDiffers
        expr: tenure_state_differs == 1 or time() - (tenure_state_differed_timestamp_seconds > 0) < 1800
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "the state of {{ $labels.instance }} differs from that of the others, or did recently"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureStateDiffers"

      - alert: TenureDiskSlow
        expr: histogram_quantile(0.99, sum by (cluster, namespace, job, instance, le) (rate(tenure_log_sync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a write"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureDiskSlow"

      - alert: TenureDiskNearlyFull
        expr: tenure_disk_free_bytes < tenure_disk_needed_bytes or tenure_disk_free_bytes < 2 * tenure_disk_reserve_bytes
        for: 30s  # Free space dips for a moment while one snapshot replaces another.
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left: free space or enlarge it"
          next: "tenure cluster snapshot"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureDiskNearlyFull"

      - alert: TenureLimitNearlyReached
        expr: >-
          max by (cluster, namespace, job, limit) (tenure_limit_used_ratio unless on (cluster, namespace, job, instance) tenure:node_behind) > 0.8
          or max by (cluster, namespace, job, tenant, limit) (tenure_quota_used_ratio unless on (cluster, namespace, job, instance) tenure:node_behind) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the limit of {{ $labels.limit }}{{ with $labels.tenant }} for tenant {{ . }}{{ end }} is {{ $value | humanizePercentage }} full"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureLimitNearlyReached"

      - alert: TenureKeysRejected
        expr: max by (cluster, namespace, job) (tenure_new_keys_rejected unless on (cluster, namespace, job, instance) tenure:node_behind) == 1
        labels: {severity: critical}
        annotations:
          summary: "outage: the dedup log is full, and new keys are rejected"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureKeysRejected"

      # A tenant's request quota is the remedy, so its rejections do not count. A burst of up to ten minutes raises no alert.
      - alert: TenureOverloaded
        expr: >-
          sum by (cluster, namespace, job, instance) (rate(tenure_overloaded_seconds_total[5m])) > 0.5
          or sum by (cluster, namespace, job, instance) (rate(tenure_shed_total{cause!="share"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} delays or rejects work because it is overloaded"
          next: "tenure status"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureOverloaded"

      # A short-lived certificate alerts only in the last third of its life.
      - alert: TenureCertificateEnds
        expr: (tenure_certificate_expires_timestamp_seconds > 0) - time() < 30 * 86400 unless tenure_certificate_expiring == 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          next: "tenure certs --renew --out ./"
          runbook_url: "http://127.0.0.1:8322/#/runbook/TenureCertificateEnds"
