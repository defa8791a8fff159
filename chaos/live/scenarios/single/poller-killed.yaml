about: The guide's poller is killed during bursts, and must repeat no message.
duration: 4s
recovery: 30s
mistake: poller-without-key
cluster: {network: proxies}
workload: {rate_per_s: 10, jobs: 0}
poller: {messages: 60}
faults:
  - {kind: agent-kill, every: 1s, lasts: 30s}
