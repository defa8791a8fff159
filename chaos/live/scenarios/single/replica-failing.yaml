about: The handler of one replica fails at once, while a batch of work keeps the healthy replicas busy.
duration: 2s
mistake: least-busy-wins
cluster: {network: proxies}
workload: {rate_per_s: 30}
election: {ttl_ms: 2000, heartbeat_ms: 2000}
faults:
  - {kind: worker-fails, at: 1s, lasts: 1ms}
