about: Three @agent.leader replicas write to a fenced store, while their leader is partitioned, frozen, redeployed and killed. They also share a family of elections.
duration: 28s
cluster: {network: proxies}
election: {ttl_ms: 2000, family: 60}
# These faults run one at a time, so their times give only the order. Three in a row reach both async and sync replicas.
faults:
  # The new replica starts to get its share of the family half a minute later.
  - {kind: agent-deploy, target: holder, at: 1s, lasts: 10s}
  - {kind: bridge, target: bystander, at: 1100ms, lasts: 3s, during: rebalance}
  - {kind: isolate, target: holder, at: 1200ms, lasts: 10s, during: rebalance}
  - {kind: isolate, target: holder, at: 2s, every: 1s, until: 4s, lasts: 10s}
  - {kind: one-way, target: holder, at: 4s, every: 1s, until: 7s, lasts: 10s}
  - {kind: deaf, target: holder, at: 7s, every: 1s, until: 10s, lasts: 10s}
  - {kind: bridge, target: bystander, at: 11s, every: 1s, until: 13s, lasts: 3s}
  - {kind: flapping, target: holder, at: 13s, every: 1s, until: 16s, lasts: 3s}
  - {kind: agent-cut, target: holder, at: 16s, every: 1s, until: 19s, lasts: 10s}
  - {kind: agent-pause, target: holder, at: 19s, every: 1s, until: 22s, lasts: 10s}
  - {kind: agent-deploy, target: holder, at: 23s, every: 1s, until: 25s, lasts: 10s}
  - {kind: agent-kill, target: holder, at: 25s, every: 1s, lasts: 10s}
