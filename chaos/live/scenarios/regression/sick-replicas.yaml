about: Replicas stay connected, but hang, fail or return at once, as leaders, standbys and workers.
duration: 17s
recovery: 45s  # A replica whose terms have failed stays out of the queue for up to 30 s.
cluster: {network: proxies}
workload: {rate_per_s: 30}
election: {ttl_ms: 2000, heartbeat_ms: 2000}
# These faults run one at a time, so their times give only the order. Mixed roles reach both async and sync replicas.
faults:
  - {kind: leader-blocks, at: 1s, lasts: 30s}
  - {kind: worker-fails, at: 2s, lasts: 1ms}
  - {kind: standby-blocks, at: 3s, lasts: 30s}
  - {kind: leader-waits, at: 4s, lasts: 30s}
  - {kind: worker-blocks, at: 5s, lasts: 1ms}
  - {kind: standby-waits, at: 6s, lasts: 30s}
  - {kind: leader-ignores, at: 7s, lasts: 30s}
  - {kind: worker-ignores, at: 8s, lasts: 1ms}
  - {kind: standby-ignores, at: 9s, lasts: 30s}
  - {kind: leader-fails, at: 10s, lasts: 30s}
  - {kind: worker-waits, at: 11s, lasts: 1ms}
  - {kind: standby-fails, at: 12s, lasts: 30s}
  - {kind: leader-returns, at: 13s, lasts: 30s}
  - {kind: standby-blocks, at: 14s, lasts: 30s}
  - {kind: standby-returns, at: 15s, lasts: 30s}
  - {kind: pod-kill, at: 16s, lasts: 30s}
