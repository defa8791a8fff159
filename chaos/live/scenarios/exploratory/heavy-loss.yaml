# TCP's backoff can silence both of the leader's links for a second or more, so elections are expected.
about: One in five packets between the nodes is lost.
duration: 46s
standstill_max: 5s
cluster: {network: namespaces}
workload: {rate_per_s: 30}
faults:
  - {kind: loss, at: 3s, lasts: 40s, options: {percent: 20}}
