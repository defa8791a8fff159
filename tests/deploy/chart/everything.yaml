# Values that take the branches of the chart which the defaults do not.
image:
  repository: example.com/tenure
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  pullSecrets: [{name: registry}]
clusterId: "2030"
voters:
  founders: 5
  restore: true
  settings: {limits_job_bytes_max: 100000000, require_deadline: false, page_hosts: [a.example, b.example], drain_timeout_ms: 90000,
    hooks_allowed: [https://hooks.example], page_url: https://a.example/}
  storage: {className: fast}
  backups: {enabled: true}
  spread: {hosts: preferred, zones: required}
  podAnnotations: {team: platform}
  pod: {priorityClassName: high, volumes: [{name: hooks, secret: {secretName: hooks}}]}
  container: {volumeMounts: [{name: hooks, mountPath: /etc/hooks}]}
agents:
  billing:
    image: example.com/billing:1
    namespace: billing
    tenant: "007"
    podLabels: {team: billing}
    podAnnotations: {team: billing}
    container: {env: [{name: MODE, value: live}], securityContext: {runAsUser: 1234}}
  import: {image: example.com/import:1, kind: Job, spec: {parallelism: 3}}
  own: {}
sidecar:
  settings: {log_level: debug}
certificates:
  pod: {nodeSelector: {pool: system}}
network:
  clusterDomain: example.internal
  listen: 0.0.0.0
  policy:
    metricsFrom: []
    clientsFrom: [{ipBlock: {cidr: "2001:db8::/32"}}]
    egress: [{ports: [{port: 443}]}]
monitoring: {monitors: true, rules: true, labels: {release: prometheus}, pageUrl: https://tenure.example/}
