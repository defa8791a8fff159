about: Tries of unary calls arrive after their final answer, while leaders change and voters restart.
duration: 20s
mistake: acquire-again-after-a-rejection
cluster: {network: proxies}
workload: {rate_per_s: 10, jobs: 0}
late_tries: 12
faults:
  - {kind: kill, target: leader, at: 3s, lasts: 1s}
  - {kind: isolate, target: leader, at: 8s, lasts: 3s}
  - {kind: pause, target: follower, at: 13s, lasts: 2s}
  - {kind: kill, target: all, at: 17s, lasts: 1s}
