about: Over links of 10 Mbit/s, a run stores eight steps of 800 kB at once, beside the leader and beside a follower.
duration: 4s
cluster: {network: proxies}
# Sessions have the clients' default TTL and grace period.
workload: {rate_per_s: 10, ttl_ms: 15000, disconnect_grace_ms: 1000, timeout_ms: 15000, sessions: 1, plain_clients: 0,
           jobs: 0}
election: {ttl_ms: 15000}
faults:
  # One step takes 0.64 s of the 0.8 s for which a leader waits, so an election is possible. At 25 Mbit/s it is not allowed.
  - {kind: large-steps, target: leader, at: 1s, lasts: 2s, expect: [sessions-kept, runs-finish]}
  - {kind: large-steps, target: follower, at: 2s, lasts: 2s, expect: [sessions-kept, runs-finish]}
  - {kind: large-steps, target: leader, at: 3s, lasts: 2s, options: {kbytes_per_s: 3125}, expect: [same-leader, sessions-kept, runs-finish]}
