# The jobs of research_agent.py, with their limit and budgets.
limits:
  - {name: model, runs_at_once: 4, requests_per_minute: 600}
budgets:
  - {name: lab, usd: 10/day, when_spent: wait, owner: lab}
  - {name: curiosity, parent: lab, tokens: 1000/day, when_spent: skip, owner: lab}
jobs:
  - name: research
    owner: lab
    runbook_url: https://example.org/research
    # Agents run the job, but only an operator can change, delete or stop it.
    protected: true
    schedule: every 10s
    payload: Why is the sky blue?
    overlap_policy: buffer_all
    timeout: 2m
    limits: [model]
    budget: lab
  - name: explore
    owner: lab
    runbook_url: https://example.org/explore
    protected: true
    schedule: every 15m
    timeout: 10m
    limits: [model]
    budget: curiosity
