about: The connections between agents and their sidecar are dropped, and only the sidecar notices.
duration: 30s
mistake: cut-who-cannot-know
cluster: {network: proxies}
workload: {post_ms: 60000}  # the holder must still want its lease after the grace period
faults:
  - {kind: agent-forgotten, target: holder, at: 2s, every: 8s, until: 19s, lasts: 6s}
  - {kind: agent-forgotten, target: post, at: 26s, lasts: 4s}
