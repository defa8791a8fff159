# `make manifests` renders this file from deploy/helm. docs/operate/kubernetes.md says how to use it.
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "agents"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
spec:
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/name: agents
      tenure/agent-of: tenure
  template:
    metadata:
      labels:
        app.kubernetes.io/name: agents
        tenure/agent-of: tenure
    spec:
      containers:
      - env:
        - name: TENURE_ADDRESS
          value: unix:/run/tenure/tenure.sock
        - name: TENURE_TENANT
          value: default
        image: example.com/your-agent:1.0.0
        name: agent
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
        volumeMounts:
        - mountPath: /run/tenure
          name: tenure-socket
      enableServiceLinks: false
      initContainers:
      - args:
        - serve
        env:
        - name: TENURE_AGENT_SOCKET
          value: /run/tenure/tenure.sock
        - name: TENURE_HTTP_LISTEN
          value: '[::]:8321'
        - name: TENURE_JOIN
          value: tenure-0.tenure.tenure.svc.cluster.local:7071,tenure-1.tenure.tenure.svc.cluster.local:7071,tenure-2.tenure.tenure.svc.cluster.local:7071,tenure.tenure.svc.cluster.local:7071
        - name: TENURE_JOIN_TLS_CA
          value: /etc/tenure/tls/ca.crt
        - name: TENURE_JOIN_TLS_CERT
          value: /etc/tenure/tls/tls.crt
        - name: TENURE_JOIN_TLS_KEY
          value: /etc/tenure/tls/tls.key
        image: tenure:0.11.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          httpGet:
            path: /healthz
            port: 8321
          periodSeconds: 10
          timeoutSeconds: 5
        name: tenure
        ports:
        - containerPort: 8321
          name: tenure-http
        resources:
          limits:
            memory: 192Mi
          requests:
            cpu: 20m
            memory: 96Mi
        restartPolicy: Always
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 10001
          runAsNonRoot: true
          runAsUser: 10001
        startupProbe:
          failureThreshold: 120
          httpGet:
            path: /healthz
            port: 8321
          periodSeconds: 1
        volumeMounts:
        - mountPath: /run/tenure
          name: tenure-socket
        - mountPath: /etc/tenure/tls
          name: tenure-tls
          readOnly: true
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 60
      volumes:
      - emptyDir:
          medium: Memory
          sizeLimit: 1Mi
        name: tenure-socket
      - name: tenure-tls
        secret:
          defaultMode: 288
          items:
          - key: ca.crt
            path: ca.crt
          - key: tls.crt
            path: tls.crt
          - key: tls.key
            path: tls.key
          secretName: tenure-agent-agents-tls
