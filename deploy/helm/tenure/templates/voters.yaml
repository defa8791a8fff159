{{- $name := include "tenure.name" . }}
{{- $domain := include "tenure.domain" . }}
{{- $voters := .Values.voters }}
{{- $founders := int $voters.founders }}
{{- $replicas := include "tenure.replicas" . | int -}}
apiVersion: v1
kind: ConfigMap
{{ include "tenure.metadata" (list . $name) }}
data:
  # An upgrade checks that these two stay the same.
  cluster: {{ include "tenure.cluster" . | quote }}
  founders: {{ quote $founders }}
  {{- range $number := until $replicas }}
  {{- $peers := list }}
  {{- range append (until $founders) $number | uniq }}
    {{- $peers = append $peers (printf "%s-%d=%s-%d.%s:7070" $name . $name . $domain) }}
  {{- end }}
  {{ $name }}-{{ $number }}.toml: |
    peers = {{ join "," $peers | quote }}
    bootstrap = {{ and (eq $replicas $founders) (not $voters.restore) }}
  {{- end }}
---
apiVersion: v1
kind: Service
{{ include "tenure.metadata" (list . $name) }}
    {{ include "tenure.voterLabel" . }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # Voters must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    {{ include "tenure.voterLabel" . }}
  ports:
    - {name: peers, port: 7070}
    - {name: tls-grpc, port: 7071}
    - {name: http, port: 8321}
{{- if gt $replicas 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "tenure.metadata" (list . $name) }}
spec:
  minAvailable: {{ add1 (div $replicas 2) }}
  # A cluster without a majority must not block the drain of its machines.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{ include "tenure.voterLabel" . }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "tenure.metadata" (list . $name) }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $replicas }}
  # The first voter is not ready alone, so all start together. An update still replaces one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{ include "tenure.voterLabel" . }}
  template:
    metadata:
      labels:
        {{- $labels := merge (dict "app.kubernetes.io/name" "tenure") (include "tenure.voterLabel" . | fromYaml) }}
        {{- merge $labels ($voters.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- $annotations := merge (dict "kubectl.kubernetes.io/default-container" "tenure") $voters.podAnnotations }}
        {{- if $voters.restore }}
          {{- /* A backup may not fit in memory, so its volume is on disk. It only holds a copy. */}}
          {{- $key := "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" }}
          {{- $_ := set $annotations $key (list "restore" (get $annotations $key) | compact | join ",") }}
        {{- end }}
        {{- toYaml $annotations | nindent 8 }}
    spec:
      {{- include "tenure.merged" (list (include "tenure.voterPod" .) $voters.pod) | nindent 6 }}
  {{- /* Claim templates cannot change, so an upgrade keeps the default size of its installation. */}}
  {{- $sizes := dict "data" "25Gi" "backups" "15Gi" }}
  {{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
    {{- $_ := set $sizes .metadata.name .spec.resources.requests.storage }}
  {{- end }}
  volumeClaimTemplates:
    {{- range $volume, $claim := dict "data" $voters.storage "backups" $voters.backups }}
    {{- if or (eq $volume "data") $claim.enabled }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: {{ $volume }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $claim.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $claim.size | default (get $sizes $volume) }}}
    {{- end }}
    {{- end }}
