# The values from which `make manifests` renders deploy/kubernetes.
agents:
  agents:
    image: example.com/your-agent:1.0.0
    spec: {replicas: 3}
