about: The nodes lose their connections while DNS lookups take 5 s, and again while lookups hang.
duration: 3s
cluster: {network: proxies}
# Sessions have the clients' default TTL and grace period.
workload: {rate_per_s: 10, ttl_ms: 15000, disconnect_grace_ms: 1000, timeout_ms: 15000, sessions: 1, plain_clients: 0,
           jobs: 1, job_parts: 2}
election: {ttl_ms: 15000}
faults:
  - {kind: slow-names, at: 1s, lasts: 10s, expect: [sessions-kept, runs-finish]}
  - {kind: hung-names, at: 2s, lasts: 10s, expect: [sessions-kept, runs-finish]}
