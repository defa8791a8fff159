about: Clients repeat keys that are in the database, while nodes lose power, lose a disk and copy the leader's keys.
duration: 46s
cluster: {network: proxies, settings: {snapshot_entries: 100}}
# A key is used for the whole run, long after it has left the memory.
workload: {rate_per_s: 60, keys_per_s: 15, keys_ms: 60000, mix: {records: 8, looks: 4, leases: 1}}
faults:
  - {kind: power-cut, target: all, at: 7s, lasts: 1s}
  - {kind: lost-disk, target: follower, at: 18s, lasts: 1s}
  - {kind: kill, target: leader, at: 38s, lasts: 7s, expect: [new-leader]}  # the election needs the node with the copy
