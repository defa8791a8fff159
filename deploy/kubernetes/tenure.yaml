# `make manifests` renders this file from deploy/helm. docs/operate/kubernetes.md says how to use it.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "tenure-certs"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
---
# The job fills this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: "tenure-authority"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
---
# The job fills this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: "tenure-0-tls"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
---
# The job fills this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: "tenure-1-tls"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
---
# The job fills this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: "tenure-2-tls"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
---
# The job fills this Secret.
apiVersion: v1
kind: Secret
metadata:
  name: "tenure-agent-agents-tls"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "tenure-certs"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, update]
    resourceNames:
      - tenure-authority
      - tenure-0-tls
      - tenure-1-tls
      - tenure-2-tls
      - tenure-agent-agents-tls
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "tenure-certs"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tenure-certs}
subjects:
  - {kind: ServiceAccount, name: tenure-certs, namespace: "tenure"}
---
# A Job cannot be changed, so each upgrade creates one with a new name.
apiVersion: batch/v1
kind: Job
metadata:
  name: "tenure-certs-1-8cac77"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
spec:
  activeDeadlineSeconds: 3600
  template:
    spec:
      containers:
      - args:
        - '{"authority":"tenure-authority","cluster":"tenure","holders":[{"hosts":["tenure-0.tenure.tenure.svc.cluster.local","tenure.tenure.svc.cluster.local","localhost"],"name":"tenure-0","namespace":"tenure","secret":"tenure-0-tls"},{"hosts":["tenure-1.tenure.tenure.svc.cluster.local","tenure.tenure.svc.cluster.local","localhost"],"name":"tenure-1","namespace":"tenure","secret":"tenure-1-tls"},{"hosts":["tenure-2.tenure.tenure.svc.cluster.local","tenure.tenure.svc.cluster.local","localhost"],"name":"tenure-2","namespace":"tenure","secret":"tenure-2-tls"},{"name":"agents","namespace":"tenure","secret":"tenure-agent-agents-tls","tenant":"default"}],"namespace":"tenure"}'
        command:
        - python3
        - -m
        - sidecar.certs_job
        image: tenure:0.11.0
        imagePullPolicy: IfNotPresent
        name: certs
        resources:
          limits:
            memory: 192Mi
          requests:
            cpu: 50m
            memory: 64Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 10001
          runAsNonRoot: true
          runAsUser: 10001
        volumeMounts:
        - mountPath: /tmp
          name: tmp
      enableServiceLinks: false
      restartPolicy: Never
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: tenure-certs
      volumes:
      - emptyDir:
          medium: Memory
          sizeLimit: 16Mi
        name: tmp
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: "tenure-certs"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3600
      template:
        spec:
          containers:
          - args:
            - '{"authority":"tenure-authority","cluster":"tenure","holders":[{"hosts":["tenure-0.tenure.tenure.svc.cluster.local","tenure.tenure.svc.cluster.local","localhost"],"name":"tenure-0","namespace":"tenure","secret":"tenure-0-tls"},{"hosts":["tenure-1.tenure.tenure.svc.cluster.local","tenure.tenure.svc.cluster.local","localhost"],"name":"tenure-1","namespace":"tenure","secret":"tenure-1-tls"},{"hosts":["tenure-2.tenure.tenure.svc.cluster.local","tenure.tenure.svc.cluster.local","localhost"],"name":"tenure-2","namespace":"tenure","secret":"tenure-2-tls"},{"name":"agents","namespace":"tenure","secret":"tenure-agent-agents-tls","tenant":"default"}],"namespace":"tenure"}'
            command:
            - python3
            - -m
            - sidecar.certs_job
            image: tenure:0.11.0
            imagePullPolicy: IfNotPresent
            name: certs
            resources:
              limits:
                memory: 192Mi
              requests:
                cpu: 50m
                memory: 64Mi
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
              runAsGroup: 10001
              runAsNonRoot: true
              runAsUser: 10001
            volumeMounts:
            - mountPath: /tmp
              name: tmp
          enableServiceLinks: false
          restartPolicy: Never
          securityContext:
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          serviceAccountName: tenure-certs
          volumes:
          - emptyDir:
              medium: Memory
              sizeLimit: 16Mi
            name: tmp
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "tenure"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
spec:
  podSelector:
    matchLabels: {tenure/voter-of: tenure}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: 7070}]
      from:
        - podSelector:
            matchLabels: {tenure/voter-of: tenure}
    - ports: [{port: 7071}]
      from:
        - podSelector:
            matchLabels: {tenure/agent-of: tenure}
          namespaceSelector:
            matchExpressions:
              - {key: kubernetes.io/metadata.name, operator: In, values: ["tenure"]}
    - ports: [{port: 8321}]
      from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
  egress:
    - ports: [{port: 7070}]
      to:
        - podSelector:
            matchLabels: {tenure/voter-of: tenure}
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "tenure"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
spec:
  minAvailable: 2
  # A cluster without a majority must not block the drain of its machines.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      tenure/voter-of: tenure
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: "tenure"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
data:
  # An upgrade checks that these two stay the same.
  cluster: "tenure"
  founders: "3"
  tenure-0.toml: |
    peers = "tenure-0=tenure-0.tenure.tenure.svc.cluster.local:7070,tenure-1=tenure-1.tenure.tenure.svc.cluster.local:7070,tenure-2=tenure-2.tenure.tenure.svc.cluster.local:7070"
    bootstrap = true
  tenure-1.toml: |
    peers = "tenure-0=tenure-0.tenure.tenure.svc.cluster.local:7070,tenure-1=tenure-1.tenure.tenure.svc.cluster.local:7070,tenure-2=tenure-2.tenure.tenure.svc.cluster.local:7070"
    bootstrap = true
  tenure-2.toml: |
    peers = "tenure-0=tenure-0.tenure.tenure.svc.cluster.local:7070,tenure-1=tenure-1.tenure.tenure.svc.cluster.local:7070,tenure-2=tenure-2.tenure.tenure.svc.cluster.local:7070"
    bootstrap = true
---
apiVersion: v1
kind: Service
metadata:
  name: "tenure"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
    tenure/voter-of: tenure
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # Voters must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    tenure/voter-of: tenure
  ports:
    - {name: peers, port: 7070}
    - {name: tls-grpc, port: 7071}
    - {name: http, port: 8321}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "tenure"
  namespace: "tenure"
  labels:
    app.kubernetes.io/part-of: tenure
    app.kubernetes.io/instance: "tenure"
spec:
  serviceName: tenure
  replicas: 3
  # The first voter is not ready alone, so all start together. An update still replaces one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      tenure/voter-of: tenure
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tenure
        tenure/voter-of: tenure
      annotations:
        kubectl.kubernetes.io/default-container: tenure
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                tenure/voter-of: tenure
            topologyKey: kubernetes.io/hostname
      automountServiceAccountToken: false
      containers:
      - args:
        - serve
        env:
        - name: TENURE_NODE_ID
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: TENURE_AGENT_SOCKET
          value: ""
        - name: TENURE_CLUSTER_ID
          value: tenure
        - name: TENURE_CONFIG
          value: /etc/tenure/nodes/$(TENURE_NODE_ID).toml
        - name: TENURE_DATA_DIR
          value: /var/lib/tenure
        - name: TENURE_GRPC_LISTEN
          value: '[::]:7071'
        - name: TENURE_GRPC_TLS_CERT
          value: /etc/tenure/tls/tls.crt
        - name: TENURE_GRPC_TLS_CLIENT_CA
          value: /etc/tenure/tls/ca.crt
        - name: TENURE_GRPC_TLS_KEY
          value: /etc/tenure/tls/tls.key
        - name: TENURE_HTTP_LISTEN
          value: '[::]:8321'
        - name: TENURE_PEER_LISTEN
          value: '[::]:7070'
        - name: TENURE_PEER_TLS_CA
          value: /etc/tenure/tls/ca.crt
        - name: TENURE_PEER_TLS_CERT
          value: /etc/tenure/tls/tls.crt
        - name: TENURE_PEER_TLS_KEY
          value: /etc/tenure/tls/tls.key
        - name: TENURE_TENANTS
          value: default
        image: tenure:0.11.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
        name: tenure
        ports:
        - containerPort: 7070
          name: peers
        - containerPort: 7071
          name: tls-grpc
        - containerPort: 8321
          name: http
        readinessProbe:
          failureThreshold: 5
          httpGet:
            path: /readyz
            port: http
          initialDelaySeconds: 15
          periodSeconds: 2
          timeoutSeconds: 2
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 250m
            memory: 1Gi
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
          failureThreshold: 300
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 2
          timeoutSeconds: 2
        volumeMounts:
        - mountPath: /var/lib/tenure
          name: data
        - mountPath: /etc/tenure/nodes
          name: nodes
          readOnly: true
        - mountPath: /etc/tenure/tls
          name: tls
          readOnly: true
      enableServiceLinks: false
      initContainers:
      - command:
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
        - name: POD
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        image: tenure:0.11.0
        imagePullPolicy: IfNotPresent
        name: certificate
        resources:
          limits:
            memory: 32Mi
          requests:
            cpu: 5m
            memory: 8Mi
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
          exec:
            command:
            - test
            - -s
            - /etc/tenure/tls/tls.crt
          failureThreshold: 300
          periodSeconds: 1
          timeoutSeconds: 3
        volumeMounts:
        - mountPath: /etc/tenure/all
          name: all-tls
          readOnly: true
        - mountPath: /etc/tenure/tls
          name: tls
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            tenure/voter-of: tenure
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - configMap:
          name: tenure
        name: nodes
      - emptyDir:
          medium: Memory
          sizeLimit: 1Mi
        name: tls
      - name: all-tls
        projected:
          defaultMode: 288
          sources:
          - secret:
              items:
              - key: ca.crt
                path: tenure-0/ca.crt
              - key: tls.crt
                path: tenure-0/tls.crt
              - key: tls.key
                path: tenure-0/tls.key
              name: tenure-0-tls
              optional: false
          - secret:
              items:
              - key: ca.crt
                path: tenure-1/ca.crt
              - key: tls.crt
                path: tenure-1/tls.crt
              - key: tls.key
                path: tenure-1/tls.key
              name: tenure-1-tls
              optional: false
          - secret:
              items:
              - key: ca.crt
                path: tenure-2/ca.crt
              - key: tls.crt
                path: tenure-2/tls.crt
              - key: tls.key
                path: tenure-2/tls.key
              name: tenure-2-tls
              optional: false
          - secret:
              items:
              - key: ca.crt
                path: tenure-3/ca.crt
              - key: tls.crt
                path: tenure-3/tls.crt
              - key: tls.key
                path: tenure-3/tls.key
              name: tenure-3-tls
              optional: true
          - secret:
              items:
              - key: ca.crt
                path: tenure-4/ca.crt
              - key: tls.crt
                path: tenure-4/tls.crt
              - key: tls.key
                path: tenure-4/tls.key
              name: tenure-4-tls
              optional: true
          - secret:
              items:
              - key: ca.crt
                path: tenure-5/ca.crt
              - key: tls.crt
                path: tenure-5/tls.crt
              - key: tls.key
                path: tenure-5/tls.key
              name: tenure-5-tls
              optional: true
          - secret:
              items:
              - key: ca.crt
                path: tenure-6/ca.crt
              - key: tls.crt
                path: tenure-6/tls.crt
              - key: tls.key
                path: tenure-6/tls.key
              name: tenure-6-tls
              optional: true
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 25Gi}
