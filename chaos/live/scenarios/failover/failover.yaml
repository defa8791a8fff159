about: Measures how long a leader's work pauses with default settings, and with a heartbeat timeout of 30 s.
duration: 15s
recovery: 30s
cluster: {network: proxies}
workload: {rate_per_s: 30}
election: {ttl_ms: 15000, heartbeat_ms: 30000}
# These faults run one at a time, so their times give only the order.
faults:
  - {kind: agent-deploy, target: holder, at: 1s, every: 7s, lasts: 60s}
  - {kind: agent-kill, target: holder, at: 2s, every: 7s, lasts: 60s}
  - {kind: isolate, target: holder, at: 3s, every: 7s, lasts: 60s}
  - {kind: pod-kill, target: holder, at: 4s, every: 7s, lasts: 60s}
  - {kind: agent-pause, target: holder, at: 5s, every: 7s, lasts: 60s}
  - {kind: leader-waits, at: 6s, every: 7s, lasts: 60s}
  - {kind: leader-blocks, at: 7s, every: 7s, lasts: 60s}
