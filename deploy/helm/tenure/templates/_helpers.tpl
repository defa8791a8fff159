{{- define "tenure.name" -}}
{{ .Release.Name }}{{ if not (contains "tenure" .Release.Name) }}-tenure{{ end }}
{{- end }}

{{- define "tenure.cluster" -}}
{{ .Values.clusterId | default .Release.Name }}
{{- end }}

{{- define "tenure.replicas" -}}
{{ .Values.voters.resizeTo | default .Values.voters.founders }}
{{- end }}

{{/* The name of the voters' Service. A voter's host is POD.DOMAIN. */}}
{{- define "tenure.domain" -}}
{{ include "tenure.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.network.clusterDomain }}
{{- end }}

{{/* Takes the root, a name, and optionally a namespace. */}}
{{- define "tenure.metadata" -}}
{{- $root := first . -}}
metadata:
  name: {{ index . 1 | quote }}
  namespace: {{ index (append . $root.Release.Namespace) 2 | quote }}
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: {{ quote $root.Release.Name }}
{{- end }}

{{- define "tenure.voterLabel" -}}
tenure/voter-of: {{ include "tenure.name" . }}
{{- end }}

{{- define "tenure.agentLabel" -}}
tenure/agent-of: {{ include "tenure.name" . }}
{{- end }}

{{/* Who gets a certificate, in which Secret: a JSON list of Holder in sidecar/certs_job.py. */}}
{{- define "tenure.holders" -}}
{{- $name := include "tenure.name" . }}
{{- $domain := include "tenure.domain" . }}
{{- $all := list }}
{{- range until (int (max .Values.voters.founders .Values.voters.resizeTo)) }}
  {{- $node := printf "%s-%d" $name . }}
  {{- $hosts := list (printf "%s.%s" $node $domain) $domain "localhost" }}
  {{- $all = append $all (dict "name" $node "namespace" $.Release.Namespace "secret" (print $node "-tls") "hosts" $hosts) }}
{{- end }}
{{- range $key, $agent := .Values.agents }}
  {{- $namespace := $agent.namespace | default $.Release.Namespace }}
  {{- $secret := printf "%s-agent-%s-tls" $name $key }}
  {{- $all = append $all (dict "name" $key "namespace" $namespace "secret" $secret "tenant" ($agent.tenant | default "default")) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* The namespaces of the release and of its agents, as a JSON list. */}}
{{- define "tenure.namespaces" -}}
{{- $all := list }}
{{- range include "tenure.holders" . | fromJsonArray }}{{ $all = append $all .namespace }}{{ end }}
{{- uniq $all | toJson }}
{{- end }}

{{/* Not empty unless the value is false. It is missing after `helm upgrade --reuse-values` from an older chart. */}}
{{- define "tenure.fixedIds" -}}
{{ if ne (toString .Values.fixedIds) "false" }}true{{ end }}
{{- end }}

{{/* What all containers of Tenure's image have. */}}
{{- define "tenure.container" -}}
{{- with .Values.image -}}
image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
securityContext:
  runAsNonRoot: true
  {{- if include "tenure.fixedIds" . }}
  runAsUser: 10001
  runAsGroup: 10001
  {{- end }}
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* What all pods have. Volumes and the socket belong to fsGroup, so an agent may run as any user. */}}
{{- define "tenure.pod" -}}
enableServiceLinks: false
securityContext:
  {{- if include "tenure.fixedIds" . }}
  fsGroup: 10001
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes our YAML and the user's fields. A list at the top is appended to ours. Everything else is merged over ours. */}}
{{- define "tenure.merged" -}}
{{- $ours := first . | fromYaml }}
{{- with $ours.Error }}{{ fail . }}{{ end }}
{{- $theirs := last . | default dict | deepCopy }}
{{- range $key, $value := $theirs }}
  {{- if and (kindIs "slice" $value) (hasKey $ours $key) }}{{ $_ := set $theirs $key (concat (get $ours $key) $value) }}{{ end }}
{{- end }}
{{- mergeOverwrite $ours $theirs | toYaml }}
{{- end }}

{{/* Takes our settings and the user's, and gives entries of env. toJson writes large numbers without an exponent. */}}
{{- define "tenure.env" -}}
{{- $ours := first . }}
{{- range $key, $_ := last . }}
  {{- if or (hasKey $ours $key) (has $key (list "node_id" "peers" "bootstrap")) }}
    {{- fail (printf "The chart sets %s itself. Remove it from settings, and use the chart's values." $key) }}
  {{- end }}
{{- end }}
{{- range $settings := . }}
{{- range $key, $value := $settings }}
- name: TENURE_{{ upper $key }}
  value: {{ if kindIs "slice" $value }}{{ join "," $value | quote }}{{ else if kindIs "string" $value }}{{ quote $value }}{{ else }}{{ toJson $value | quote }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes settings. A pod gets the time of the drain, and 35 seconds more for its agent. */}}
{{- define "tenure.grace" -}}
terminationGracePeriodSeconds: {{ add 35 (div (.drain_timeout_ms | default 25000) 1000) }}
{{- end }}
