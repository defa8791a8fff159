about: The leading @agent.leader replica hangs in a blocking call, and misses its heartbeat.
duration: 2s
mistake: hung-leader-stays
cluster: {network: proxies}
workload: {rate_per_s: 30}
election: {ttl_ms: 2000, heartbeat_ms: 2000}
faults:
  - {kind: leader-blocks, at: 1s, lasts: 10s}
