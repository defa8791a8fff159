about: The leading @agent.leader replica is frozen until another has taken over, and then writes to a fenced store.
duration: 3s
mistake: constant-token
cluster: {network: proxies}
workload: {rate_per_s: 30}
election: {ttl_ms: 2000}
faults:
  - {kind: agent-pause, target: holder, every: 1s, lasts: 10s}
