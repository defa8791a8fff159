{{/* The pod of a voter. Nothing here depends on voters.resizeTo, so resizing restarts no voter. */}}
{{- define "tenure.voterPod" -}}
{{- $name := include "tenure.name" . }}
{{- $voters := .Values.voters }}
{{- $others := printf "labelSelector: {matchLabels: {%s}}" (include "tenure.voterLabel" .) }}
{{ include "tenure.pod" . }}
{{ include "tenure.grace" $voters.settings }}
automountServiceAccountToken: false
affinity:
  podAntiAffinity:
    {{- if eq $voters.spread.hosts "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, {{ $others }}}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - {weight: 100, podAffinityTerm: {topologyKey: kubernetes.io/hostname, {{ $others }}}}
    {{- end }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ eq $voters.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    {{ $others }}
initContainers:
  # All pods of a StatefulSet mount the same Secrets, and a subPath never sees a renewal.
  # So this container copies the pod's own files, and the voter sees no key of another node.
  - name: certificate
    {{- include "tenure.container" . | nindent 4 }}
    restartPolicy: Always
    command:
      - sh
      - -c
      - |
        trap 'exit 0' TERM
        cd /etc/tenure/tls || exit
        while true; do
          for file in ca.crt tls.key tls.crt; do
            cmp -s "../all/$POD/$file" "$file" || { cp -f "../all/$POD/$file" new && mv -f new "$file"; }
          done
          sleep 5 & wait
        done
    env:
      - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    startupProbe:
      exec: {command: [test, -s, /etc/tenure/tls/tls.crt]}
      periodSeconds: 1
      timeoutSeconds: 3
      failureThreshold: 300
    resources:
      requests: {cpu: 5m, memory: 8Mi}
      limits: {memory: 32Mi}
    volumeMounts:
      - {name: all-tls, mountPath: /etc/tenure/all, readOnly: true}
      - {name: tls, mountPath: /etc/tenure/tls}
  {{- if $voters.restore }}
  # The command refuses a file that is missing or only partly copied.
  - name: restore
    command:
      - sh
      - -c
      - trap 'exit 1' TERM; until tenure backup restore --if-empty /restore/backup; do sleep 5; done
    {{- include "tenure.merged" (list (include "tenure.voterBase" .) (pick $voters.container "env" "envFrom" "volumeMounts")) | nindent 4 }}
  {{- end }}
containers:
  - {{- include "tenure.merged" (list (include "tenure.voter" .) $voters.container) | nindent 4 }}
volumes:
  - {name: nodes, configMap: {name: {{ $name }}}}
  - {name: tls, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  - name: all-tls
    projected:
      defaultMode: 0440
      sources:
        {{- range $number := until 7 }}
        - secret:
            name: {{ $name }}-{{ $number }}-tls
            optional: {{ ge $number (int $voters.founders) }}
            items:
              {{- range list "ca.crt" "tls.crt" "tls.key" }}
              - {key: {{ . }}, path: {{ $name }}-{{ $number }}/{{ . }}}
              {{- end }}
        {{- end }}
  {{- if $voters.restore }}
  - {name: restore, emptyDir: {}}
  {{- end }}
{{- end }}

{{- define "tenure.voter" -}}
name: tenure
{{ include "tenure.voterBase" . }}
args: [serve]
ports:
  - {name: peers, containerPort: 7070}
  - {name: tls-grpc, containerPort: 7071}
  - {name: http, containerPort: 8321}
# Only readiness depends on the majority: a cluster without one must not restart in a loop.
startupProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 300}
livenessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
# The disruption budget protects only ready pods, so an election must not use up the threshold.
# Cluster DNS may return a replaced voter's old address for 30 s. The delay keeps a rollout from replacing all voters in
# that time, which would leave relays with none. Older versions of Kubernetes ignore minReadySeconds for parallel pods.
readinessProbe: {httpGet: {path: /readyz, port: http}, initialDelaySeconds: 15, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 5}
{{- end }}

{{/* What the voter shares with the container that restores a backup. */}}
{{- define "tenure.voterBase" -}}
{{ include "tenure.container" . }}
resources: {{ include "tenure.voterResources" . }}
env:
  - {name: TENURE_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  {{- include "tenure.env" (list (include "tenure.voterSettings" . | fromYaml) .Values.voters.settings) | indent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/tenure}
  - {name: nodes, mountPath: /etc/tenure/nodes, readOnly: true}
  - {name: tls, mountPath: /etc/tenure/tls, readOnly: true}
  {{- if .Values.voters.backups.enabled }}
  - {name: backups, mountPath: /var/backups/tenure}
  {{- end }}
  {{- if .Values.voters.restore }}
  - {name: restore, mountPath: /restore}
  {{- end }}
{{- end }}

{{/* An upgrade keeps the memory that the state may need. While a volume is enlarged, only the pods exist. */}}
{{- define "tenure.voterResources" -}}
{{- $name := include "tenure.name" . }}
{{- $resources := .Values.voters.resources | default dict | deepCopy }}
{{- $given := dict "requests" ($resources.requests | default dict) "limits" ($resources.limits | default dict) }}
{{- $memory := dict "memory" (coalesce $given.limits.memory $given.requests.memory "1Gi") }}
{{- $defaults := dict "requests" $memory "limits" $memory }}
{{- $pod := dig "spec" "template" dict (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- range dig "spec" "containers" list ($pod | default (lookup "v1" "Pod" .Release.Namespace (print $name "-0"))) }}
  {{- if eq .name "tenure" }}{{ $defaults = .resources | default dict }}{{ end }}
{{- end }}
{{- range $kind, $amounts := $given }}
  {{- $_ := set $resources $kind (omit $amounts "memory") }}
  {{- with $amounts.memory | default (dig $kind "memory" "" $defaults) }}{{ $_ := set (get $resources $kind) "memory" . }}{{ end }}
{{- end }}
{{- toJson $resources }}
{{- end }}

{{- define "tenure.voterSettings" -}}
{{- $tenants := .Values.tenants }}
{{- range .Values.agents }}{{ $tenants = append $tenants (.tenant | default "default") }}{{ end }}
config: /etc/tenure/nodes/$(TENURE_NODE_ID).toml
cluster_id: {{ include "tenure.cluster" . | quote }}
tenants: {{ uniq $tenants | toJson }}
data_dir: /var/lib/tenure
agent_socket: ""
peer_listen: "{{ .Values.network.listen }}:7070"
grpc_listen: "{{ .Values.network.listen }}:7071"
http_listen: "{{ .Values.network.listen }}:8321"
peer_tls_cert: /etc/tenure/tls/tls.crt
peer_tls_key: /etc/tenure/tls/tls.key
peer_tls_ca: /etc/tenure/tls/ca.crt
grpc_tls_cert: /etc/tenure/tls/tls.crt
grpc_tls_key: /etc/tenure/tls/tls.key
grpc_tls_client_ca: /etc/tenure/tls/ca.crt
{{- if .Values.voters.backups.enabled }}
backup_dir: /var/backups/tenure
{{- end }}
{{- end }}
