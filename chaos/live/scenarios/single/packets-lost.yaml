about: One in ten packets between the nodes is lost.
duration: 46s
standstill_max: 5s
elections_max: 1
mistake: one-late-link-deposes
cluster: {network: namespaces}
workload: {rate_per_s: 30}
faults:
  - {kind: loss, at: 3s, lasts: 40s, options: {percent: 10}}
