about: A voter's disk is rolled back, and whatever exits is restarted. With no operator, it must catch up and vote again.
duration: 36s
cluster: {network: proxies}
faults:
  - {kind: copy-disk, target: n3, at: 1s}
  - {kind: old-disk, target: n3, at: 10s, lasts: 15s, expect: [rejoins]}
  - {kind: kill, target: leader, at: 28s, lasts: 7s, expect: [new-leader]}  # the election needs the vote of n3
