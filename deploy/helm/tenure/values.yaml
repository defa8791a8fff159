# docs/operate/kubernetes.md explains these values. values.schema.json refuses unknown ones.
# It accepts `enabled` for the condition of an umbrella chart. This chart does not read that value.

image:
  repository: tenure  # build the Dockerfile, and push the image to your registry
  tag: ""  # default: the chart's appVersion
  digest: ""  # sha256:...; wins over the tag
  pullPolicy: IfNotPresent
  pullSecrets: []  # such as [{name: registry}]

fixedIds: true  # run as user and group 10001. Set false where the platform assigns them, as OpenShift does

clusterId: ""  # default: the release's name. It cannot change later
tenants: [default]  # the tenants of the agents below are added

voters:
  founders: 3  # how many voters create the cluster: 1, 3, 5 or 7. It cannot change later
  resizeTo: 0  # another number of pods for a running cluster; 0: as many as founders
  restore: false  # a voter with an empty volume waits for a backup
  settings: {}  # from docs/reference/settings.md, such as {log_level: debug}
  # The memory of requests and limits bounds the live work: see docs/operate/runbook-sidecars.md#memory-and-disk
  # Default: the release's current memory, or else 1Gi for both. A CPU limit would delay heartbeats.
  resources:
    requests: {cpu: 250m}  # for about 400 agent pods; see docs/operate/scale.md#size-the-voters
  # Default size: the release's current one, or else 25Gi, which holds ten million small keys.
  storage: {size: "", className: ""}
  # A second volume for daily backups. Decide at installation. Default size: the release's current one, or else 15Gi.
  backups: {enabled: false, size: "", className: ""}
  spread:
    hosts: required  # or preferred, for a test cluster with fewer machines than voters
    zones: preferred  # or required, if every machine has a zone label
  podLabels: {}  # the chart's own labels win
  podAnnotations: {}
  pod: {}  # fields of the pod's spec, such as tolerations, priorityClassName or more volumes
  container: {}  # fields of the voter's container, such as more env or volumeMounts

# Each entry gets a certificate. An entry with an image also gets a workload that has the sidecar.
# For the Pod Security level "restricted", add container: {securityContext: {runAsNonRoot: true}}.
# An emptyDir that you add on disk blocks the cluster autoscaler, unless you name it in the pod annotation
# cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes.
agents: {}
#  billing:
#    image: example.com/billing:1.0.0
#    tenant: default
#    namespace: billing  # must exist; default: that of the release
#    kind: Deployment  # or Job
#    spec: {replicas: 10}  # fields of the workload's spec. Leave replicas out for an autoscaler
#    podLabels: {}
#    podAnnotations: {}
#    pod: {}  # fields of the pod's spec
#    container: {}  # fields of the agent's container, such as args, env or resources

# The sidecar without a vote, in each agent's pod.
sidecar:
  settings: {}
  resources:
    requests: {cpu: 20m, memory: 96Mi}
    limits: {memory: 192Mi}

# Certificates last 90 days, and are renewed 40 days before they expire.
# * job also renews the CA. To run it now: kubectl -n tenure create job renew --from=cronjob/tenure-certs
# * cert-manager needs an issuer that allows URI names and writes ca.crt, and a ClusterIssuer for agents in other
#   namespaces. Restrict it, because anyone who can use it can become a voter.
# * existing needs Secrets such as tenure-0-tls and tenure-agent-NAME-tls, with tls.crt, tls.key and ca.crt, for example
#   from `tenure certs`. A voter's certificate must name its host, such as tenure-0.tenure.tenure.svc.cluster.local.
certificates:
  source: job  # job, cert-manager, or existing: you create the Secrets
  schedule: "17 3 * * *"  # when the job looks for certificates to renew
  pod: {}  # fields of the spec of the job's pod
  issuerRef: {}  # for cert-manager, such as {kind: ClusterIssuer, name: tenure}; default: a new authority

network:
  clusterDomain: cluster.local
  listen: "[::]"  # serves IPv4 and IPv6. Use 0.0.0.0 if the kernel has no IPv6
  policy:
    enabled: true
    metricsFrom:  # who may read the voters' metrics
      - namespaceSelector:
          matchLabels: {kubernetes.io/metadata.name: monitoring}
    clientsFrom: []  # who may call the voters, besides the agents above
    egress: []  # rules for where voters send hooks and traces

# These need the Prometheus Operator.
monitoring:
  monitors: false  # a ServiceMonitor for the voters, and a PodMonitor for the sidecars
  rules: false  # the alert rules
  labels: {}  # by which your Prometheus selects them
  interval: 30s
  pageUrl: http://127.0.0.1:8322  # where the links in alerts lead
