about: A cluster on the release of the previous feature level gets a rolling upgrade under load.
duration: 16s
mistake: write-a-new-field-too-early
cluster: {network: proxies}
faults:
  - {kind: upgrade, target: follower, at: 2s, lasts: 4s}
