about: A cluster on the release of the previous feature level gets a rolling upgrade under load.
duration: 16s
mistake: change-a-rule-before-all-know-it
cluster: {network: proxies}
faults:
  - {kind: upgrade, target: follower, at: 2s, lasts: 4s}
