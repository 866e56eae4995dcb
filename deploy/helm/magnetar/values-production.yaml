# Production values: a spare bookie, a separate node for each bookie, and TLS.
# The issuer must exist: see docs/operations/kubernetes.md.
bookies:
  replicas: 4
  volume: {size: 500Gi}
  memory: 4Gi
  cpu: "2"
  settings: {memory_bytes: 1GiB}
brokers:
  replicas: 3
  memory: 2Gi
  cpu: "2"
spread: required
security:
  issuer: magnetar
monitoring: true
