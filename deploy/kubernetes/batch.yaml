# A batch job whose three pods share work, each with a sidecar. The sidecars end by themselves when the last agent has
# left, and so the job completes. Kubernetes 1.28 or newer. This file needs no other, and is not made from the chart.
#
#   tenure certs batch-0 batch-1 batch-2 --cluster batch --out certs
#   kubectl create secret generic batch-peers $(ls certs/*.pem certs/batch-*.key | sed 's/^/--from-file=/')
#   kubectl apply -f batch.yaml
#
# If a pod does not complete, `tenure session ls` shows the agents that it waits for. Connect each agent to its own pod's
# sidecar: if one never had an agent, they all wait ten minutes, and an agent that starts later fails. If no agent ever
# connects, they wait until activeDeadlineSeconds.
#
# Why these are no native sidecar containers (as in agents.yaml): Kubernetes stops those with the agent beside them, and
# with the second of three pods goes the majority that the third still needs. A job of ONE pod may take the native way:
# one entry in TENURE_PEERS, the container under initContainers with "restartPolicy: Always", and no
# TENURE_EXIT_AFTER_CLIENTS_MS. Where voters run already, use the chart's "kind: Job" instead (docs/operate/kubernetes.md).
apiVersion: v1
kind: Service
metadata:
  name: batch
spec:
  clusterIP: None
  # The nodes must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector: {app: batch}
  ports:
    - {name: peers, port: 7070}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: batch
spec:
  # Each pod has a number, and with it a name that the others find: batch-0.batch.
  completionMode: Indexed
  completions: 3
  # All at once: the cluster is created when all its nodes are there.
  parallelism: 3
  # Should the majority be gone for good, nobody can finish.
  activeDeadlineSeconds: 86400
  template:
    metadata:
      labels: {app: batch}
    spec:
      subdomain: batch
      # A container that fails is started again in its pod, where its data is.
      restartPolicy: OnFailure
      # Time for the agent to finish its runs, and for the drain.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # The volumes and the socket are this group's: the agent may run as another user.
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tenure
          image: tenure:0.11.0
          env:
            - name: INDEX
              valueFrom: {fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}}
            - {name: TENURE_NODE_ID, value: batch-$(INDEX)}
            - {name: TENURE_CLUSTER_ID, value: batch}
            - name: TENURE_PEERS
              value: batch-0=batch-0.batch:7070,batch-1=batch-1.batch:7070,batch-2=batch-2.batch:7070
            - {name: TENURE_PEER_LISTEN, value: "[::]:7070"}  # IPv4 and IPv6
            - {name: TENURE_PEER_TLS_CERT, value: /etc/tenure/$(TENURE_NODE_ID).pem}
            - {name: TENURE_PEER_TLS_KEY, value: /etc/tenure/$(TENURE_NODE_ID).key}
            - {name: TENURE_PEER_TLS_CA, value: /etc/tenure/ca.pem}
            - {name: TENURE_BOOTSTRAP, value: "true"}
            # Longer than an agent that failed needs to be started again (up to five minutes, if it fails often).
            # Every pod's first agent is waited for: up to ten minutes after the last one elsewhere has left.
            - {name: TENURE_EXIT_AFTER_CLIENTS_MS, value: "30000"}
            - {name: TENURE_DATA_DIR, value: /var/lib/tenure}
            # For the agent beside it. That for operators is operator.sock in the data folder, where no agent is:
            # kubectl exec POD -c tenure -- tenure status
            - {name: TENURE_AGENT_SOCKET, value: /run/tenure/tenure.sock}
          ports:
            - {name: peers, containerPort: 7070}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tenure}
            - {name: socket, mountPath: /run/tenure}
            - {name: peers, mountPath: /etc/tenure, readOnly: true}
        - name: agent
          image: example.com/your-batch:1.0.0
          env:
            - {name: TENURE_ADDRESS, value: "unix:/run/tenure/tenure.sock"}
          volumeMounts:
            - {name: socket, mountPath: /run/tenure}
      volumes:
        # On disk, so that the cluster autoscaler leaves the pod alone until the batch is done: its state is only here.
        - name: data
          emptyDir: {}
        - name: socket
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: peers
          secret:
            secretName: batch-peers
            defaultMode: 0440
