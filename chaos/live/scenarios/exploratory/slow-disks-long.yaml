about: For three minutes, all disks take 500 ms to sync. No leader may change, and no session may end.
duration: 2s
cluster: {network: proxies}
# Sessions have the clients' default TTL and grace period.
workload: {rate_per_s: 10, ttl_ms: 15000, disconnect_grace_ms: 1000, timeout_ms: 15000, sessions: 1, plain_clients: 0,
           jobs: 1, job_every_ms: 8000, job_parts: 2}
election: {ttl_ms: 15000}
faults:
  - {kind: slow-disk, target: all, at: 1s, lasts: 3m, options: {delay_ms: 500}, expect: [same-leader, sessions-kept, runs-finish]}
