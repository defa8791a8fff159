about: Replicas stay connected, but hang, fail or return at once, as leaders, standbys and workers.
duration: 16s
recovery: 30s
cluster: {network: proxies}
workload: {rate_per_s: 30}
election: {ttl_ms: 2000, heartbeat_ms: 2000}
# These faults run one at a time, so their times give only the order.
faults:
  - {kind: leader-blocks, at: 1s, lasts: 30s}
  - {kind: leader-waits, at: 2s, lasts: 30s}
  - {kind: leader-ignores, at: 3s, lasts: 30s}
  - {kind: leader-fails, at: 4s, lasts: 30s}
  - {kind: leader-returns, at: 5s, lasts: 30s}
  - {kind: standby-blocks, at: 6s, lasts: 30s}
  - {kind: standby-waits, at: 7s, lasts: 30s}
  - {kind: standby-ignores, at: 8s, lasts: 30s}
  - {kind: standby-fails, at: 9s, lasts: 30s}
  - {kind: standby-returns, at: 10s, lasts: 30s}
  - {kind: worker-fails, at: 11s, lasts: 1ms}
  - {kind: worker-waits, at: 12s, lasts: 1ms}
  - {kind: worker-ignores, at: 13s, lasts: 1ms}
  - {kind: worker-blocks, at: 14s, lasts: 1ms}
  - {kind: pod-kill, at: 15s, lasts: 30s}
