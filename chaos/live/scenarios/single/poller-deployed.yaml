about: The guide's poller is redeployed during bursts, and must lose no message.
duration: 4s
recovery: 30s
mistake: checkpoint-before-trigger
cluster: {network: proxies}
workload: {rate_per_s: 10, jobs: 0}
poller: {messages: 60}
faults:
  - {kind: agent-deploy, every: 1s, lasts: 30s}
