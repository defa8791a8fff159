about: The node of the leading @agent.leader replica is partitioned until another replica has taken over.
duration: 3s
mistake: late-expiry
cluster: {network: proxies}
workload: {rate_per_s: 30}
election: {ttl_ms: 2000}
faults:
  - {kind: isolate, target: holder, every: 1s, lasts: 10s}
