about: The leader's wall clock keeps jumping, and is wrong by up to five seconds. This must not cause an election.
duration: 12s
elections_max: 0
mistake: own-monotonic-clock
cluster: {network: proxies}
faults:
  - {kind: clock-flicker, target: leader, at: 3s, lasts: 6s}
