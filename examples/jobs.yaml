# The jobs that the three agents of `make run` serve. To apply them manually: tenure job apply -f examples/jobs.yaml
jobs:
  - name: digest
    owner: docs-team
    runbook_url: https://example.org/runbooks/digest
    # Agents run the job, but only an operator can change, delete or stop it.
    protected: true
    description: writes the digest of one document, the one whose turn it is, to the ledger
    schedule: every 3s
    # If the previous occurrence is still running, the next one starts in another slot or on another agent.
    overlap_policy: allow
    concurrent_max: 3
    # After an outage, catch up on the latest 20 occurrences. Older ones are recorded as missed.
    misfire_policy: all
    catch_up_max: 20
    catch_up_window: 10m
    timeout: 30s
    interrupt_grace: 2s
    retry: {attempts_max: 10, initial: 500ms, max: 10s}
    estimated_cost_micros: 1_500

  - name: heartbeat
    owner: platform-team
    runbook_url: https://example.org/runbooks/heartbeat
    protected: true
    description: the smallest job there is, by the clock on the wall
    schedule: {cron: "* * * * *", zone: Europe/Berlin}
    # A late heartbeat is useless, so skip it.
    misfire_policy: skip
    starting_deadline: 30s
    timeout: 10s
