# A small cluster on one node, in 2 GiB of memory. The metadata is not replicated.
# Also set security.issuer or security.insecure.
dnsDelaySeconds: 0
metadata:
  kind: single
  volume: {size: 1Gi}
  memory: 160Mi
  cpu: 50m
bookies:
  volume: {size: 2Gi}
  memory: 320Mi
  cpu: 50m
  settings: {memory_bytes: 64MiB}
brokers:
  replicas: 1
  memory: 512Mi
  cpu: 50m
console:
  memory: 192Mi
backup:
  schedule: ""
