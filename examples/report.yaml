# The job of report_agent.py. To apply it manually: tenure job apply -f examples/report.yaml
jobs:
  - name: report
    owner: docs-team
    runbook_url: https://example.org/runbooks/report
    # Agents run the job, but only an operator can change, delete or stop it.
    protected: true
    schedule: every 2s
    # If the previous occurrence is still running, the next one is queued instead of skipped.
    overlap_policy: buffer_all
    buffer_max: 100
    misfire_policy: all
    catch_up_max: 100
    timeout: 30s
    retry: {attempts_max: 20, initial: 200ms, max: 1s}
