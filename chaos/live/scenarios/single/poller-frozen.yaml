about: The guide's poller is frozen, and its successor must continue from its offset.
duration: 3s
recovery: 30s
mistake: poller-without-checkpoint
cluster: {network: proxies}
workload: {rate_per_s: 10, jobs: 0}
poller: {messages: 60}
faults:
  - {kind: agent-pause, every: 1s, lasts: 30s}
