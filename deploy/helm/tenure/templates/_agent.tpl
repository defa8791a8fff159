{{/* The pod of an agent. Takes the root, the agent's values, and its entry of tenure.holders. */}}
{{- define "tenure.agentPod" -}}
{{- $root := first . }}
{{- $agent := index . 1 }}
{{- $holder := last . }}
{{ include "tenure.pod" $root }}
{{ include "tenure.grace" $root.Values.sidecar.settings }}
{{- if eq (toString $agent.kind) "Job" }}
restartPolicy: OnFailure
{{- end }}
initContainers:
  # Kubernetes starts it before the agent, and stops it after the agent. No probe depends on the voters.
  - name: tenure
    {{- include "tenure.container" $root | nindent 4 }}
    restartPolicy: Always
    args: [serve]
    env:
      {{- include "tenure.env" (list (include "tenure.sidecarSettings" $root | fromYaml) $root.Values.sidecar.settings) | indent 6 }}
    ports:
      - {name: tenure-http, containerPort: 8321}
    startupProbe: {httpGet: {path: /healthz, port: 8321}, periodSeconds: 1, failureThreshold: 120}
    livenessProbe: {httpGet: {path: /healthz, port: 8321}, periodSeconds: 10, timeoutSeconds: 5}
    resources: {{ toJson $root.Values.sidecar.resources }}
    volumeMounts:
      - {name: tenure-socket, mountPath: /run/tenure}
      - {name: tenure-tls, mountPath: /etc/tenure/tls, readOnly: true}
containers:
  - {{- include "tenure.merged" (list (include "tenure.agent" (dict "image" $agent.image "tenant" $holder.tenant)) $agent.container) | nindent 4 }}
volumes:
  # An emptyDir on disk would keep the cluster autoscaler from removing the machine.
  - {name: tenure-socket, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  - name: tenure-tls
    secret:
      secretName: {{ $holder.secret }}
      defaultMode: 0440
      # With named keys, the pod waits until the Secret is filled.
      items: [{key: ca.crt, path: ca.crt}, {key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
{{- end }}

{{- define "tenure.agent" -}}
name: agent
image: {{ quote .image }}
env:
  - {name: TENURE_ADDRESS, value: "unix:/run/tenure/tenure.sock"}
  - {name: TENURE_TENANT, value: {{ quote .tenant }}}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: tenure-socket, mountPath: /run/tenure}
{{- end }}

{{/* The Service's name leads to later voters, too, so resizing restarts no agent. */}}
{{- define "tenure.sidecarSettings" -}}
join:
  {{- range until (int .Values.voters.founders) }}
  - {{ include "tenure.name" $ }}-{{ . }}.{{ include "tenure.domain" $ }}:7071
  {{- end }}
  - {{ include "tenure.domain" . }}:7071
join_tls_cert: /etc/tenure/tls/tls.crt
join_tls_key: /etc/tenure/tls/tls.key
join_tls_ca: /etc/tenure/tls/ca.crt
agent_socket: /run/tenure/tenure.sock
http_listen: "{{ .Values.network.listen }}:8321"
{{- end }}
