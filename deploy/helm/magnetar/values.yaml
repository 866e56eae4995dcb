# Values of the chart, with their defaults. docs/operations/kubernetes.md is the guide.

# The image of deploy/Dockerfile, in a registry that the cluster reaches. Required.
image:
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets for the registry.
  pullSecrets: []

# The cluster's name in the metadata store. It cannot be changed later.
cluster: magnetar

metadata:
  # etcd: three members. external: an etcd that runs already. single: one `magnetar metadata`, for trials.
  kind: etcd
  # For `external`: host:port of each member.
  endpoints: []
  # For `etcd`. Older versions can answer with old data.
  image: quay.io/coreos/etcd:v3.5.36
  # For each member of `etcd` and `single`.
  volume: {size: 10Gi, storageClass: ""}
  memory: 1Gi
  cpu: 100m

bookies:
  # With a spare one (4 or more), lost copies are re-replicated at once.
  replicas: 3
  volume: {size: 50Gi, storageClass: ""}
  memory: 1Gi
  cpu: 250m
  # More settings of deploy/settings/bookie.toml, such as memory_bytes: 256MiB
  settings: {}

brokers:
  replicas: 2
  memory: 1Gi
  cpu: 500m
  # More settings of deploy/settings/broker.toml, such as segment_bytes: 128MiB
  settings: {}
  # Kafka clients connect to port 9092.
  kafka: false
  # More than `replicas`: brokers are added, up to this number, while they use more than `cpuPercent` of `cpu`.
  autoscale: {replicas: 0, cpuPercent: 80}

# How strictly bookies, and members of etcd, stay on different nodes. preferred: works on one node, too. required: a pod
# waits for a node of its own.
spread: preferred

security:
  # An issuer of cert-manager in this namespace. It signs a CA for this release alone; then all connections use TLS, and
  # a new cluster lets only clients with a token in. Empty: plain text, behind network policies.
  issuer: ""
  issuerKind: Issuer

# Clients outside of this Kubernetes cluster. Needs `security`.
outside:
  # Each broker gets a load balancer, and a name in this domain: magnetar-broker-0.DOMAIN, ... Empty: none.
  domain: ""
  # The networks that may connect, such as 203.0.113.0/24. Empty: all.
  networks: []
  # Annotations of the Services: what the load balancers of your cloud need.
  annotations: {}

# Only servers reach bookies and metadata; clients of this namespace, and of those that NOTES.txt names, reach brokers.
networkPolicies: true

console:
  enabled: true
  memory: 256Mi
  # Where a team reaches it by an Ingress, such as https://console.example.com. Each person logs in with a token. Needs
  # `security`. Empty: only `kubectl port-forward` reaches it.
  url: ""
  # The secret that has the console's own token, under the key `token`.
  tokenSecret: magnetar-console
  # tlsSecret: its certificate. Empty: the controller has one.
  ingress: {className: "", tlsSecret: "", annotations: {}}

backup:
  # When the metadata is copied, as for cron; empty: never. The copies of a day are kept.
  schedule: "*/10 * * * *"
  # For so long bookies keep what was deleted. A restore needs it: more than the time between two copies.
  keepDeletedSeconds: 1500
  volume: {size: 2Gi, storageClass: ""}

# Needs the Prometheus operator: what to scrape, the alert rules, and the dashboard for Grafana.
monitoring: false

# Before an upgrade or rollback, a job refuses it if it would take copies of messages away.
upgradeCheck: true
