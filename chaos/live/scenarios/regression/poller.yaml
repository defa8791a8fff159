about: The election guide's poller must start one occurrence for each of 1,000 messages, through kills, deploys, freezes and partitions.
duration: 17s
recovery: 30s
cluster: {network: proxies, settings: {limits_occurrences_max: 12}}  # so that slow runs fill the queue
workload: {rate_per_s: 10, jobs: 0}
poller: {messages: 1000}
# These faults run one at a time, so their times give only the order.
faults:
  - {kind: agent-kill, at: 1s, every: 1s, until: 3s, lasts: 30s}
  - {kind: pod-kill, at: 3s, lasts: 30s}
  - {kind: kill, target: leader, at: 4s, lasts: 2s}
  - {kind: kill, target: all, at: 5s, lasts: 2s}
  # A rolling deploy of the replicas, each while it leads, and then of the sidecars.
  - {kind: agent-deploy, at: 6s, every: 1s, until: 9s, lasts: 30s}
  - {kind: restart, target: n1, at: 9s, lasts: 1s}
  - {kind: restart, target: n2, at: 10s, lasts: 1s}
  - {kind: restart, target: n3, at: 11s, lasts: 1s}
  - {kind: agent-pause, at: 12s, every: 1s, until: 14s, lasts: 30s}
  - {kind: isolate, target: holder, at: 14s, lasts: 30s}
  - {kind: deaf, target: holder, at: 15s, lasts: 30s}
  - {kind: agent-cut, at: 16s, lasts: 30s}
