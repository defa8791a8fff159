about: Agents are partitioned from their sidecar, first in each direction and then in both.
duration: 28s
mistake: no-news-is-good-news
cluster: {network: proxies}
workload: {post_ms: 60000}  # the holder must still want its lease after the TTL
faults:
  - {kind: agent-unheard, target: holder, at: 2s, lasts: 5s}
  - {kind: agent-deaf, target: holder, at: 10s, lasts: 5s}
  - {kind: agent-cut, target: post, at: 18s, lasts: 6s}
