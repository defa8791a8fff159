about: All disks take 500 ms to sync, and then only the leader's. Then the leader's disk hangs.
duration: 4s
cluster: {network: proxies}
# Sessions have the clients' default TTL and grace period.
workload: {rate_per_s: 10, ttl_ms: 15000, disconnect_grace_ms: 1000, timeout_ms: 15000, sessions: 1, plain_clients: 0,
           jobs: 1, job_every_ms: 8000, job_parts: 2}
election: {ttl_ms: 15000}
faults:
  - {kind: slow-disk, target: all, at: 1s, lasts: 32s, options: {delay_ms: 500}, expect: [same-leader, sessions-kept, runs-finish]}
  - {kind: slow-disk, target: leader, at: 2s, lasts: 12s, options: {delay_ms: 500}, expect: [new-leader, sessions-kept]}
  - {kind: hung-disk, target: leader, at: 3s, lasts: 8s, expect: [new-leader]}
