about: The connections between agents and their sidecar are dropped, and only the sidecar notices.
duration: 28s
mistake: cut-who-cannot-know
cluster: {network: proxies}
faults:
  # A holder may happen to release its lease just after one fault, which then shows nothing.
  - {kind: agent-forgotten, target: holder, at: 2s, every: 8s, lasts: 6s}
