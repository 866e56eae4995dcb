# Values of the chart, with their defaults. docs/operations/kubernetes.md is the guide.

# The image built from deploy/Dockerfile, in a registry that the Kubernetes cluster can reach. Required.
image:
  repository: ""
  # If empty, the chart's appVersion is used.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets for the registry.
  pullSecrets: []

# The cluster's name in the metadata store. It cannot be changed later.
cluster: magnetar

# Additions to every pod. The sections metadata, bookies, brokers, console, gateway, backup and pipelines.NAME accept
# `pods` too, where each key replaces the one here, as in bookies.pods.nodeSelector.
pods:
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  annotations: {}
  labels: {}

# The DNS domain of the Kubernetes cluster, for the names in certificates.
clusterDomain: cluster.local
# How long DNS may take to return a pod's new address. CoreDNS usually caches for 30 seconds. Until then, a broker
# gets no topics, and an upgrade or a node drain does not stop the next broker or etcd member.
dnsDelaySeconds: 35
# Pods listen on IPv4 and IPv6. With PreferDualStack or RequireDualStack, the Services for clients have both too.
ipFamilyPolicy: ""

metadata:
  # `etcd` runs three etcd members. `external` uses an existing etcd. `single` runs one `magnetar metadata`, for trials.
  kind: etcd
  # The host:port of each etcd member, if kind is `external`. With security.issuer, that etcd's certificate must be
  # issued by the CA of this release.
  endpoints: []
  # The etcd image, if kind is `etcd`. Older versions can return stale data.
  image: quay.io/coreos/etcd:v3.5.36
  # Set this to `existing` only while you replace an etcd member: see docs/operations/kubernetes-recovery.md.
  initialClusterState: new
  # The resources of each metadata pod, if kind is `etcd` or `single`.
  volume: {size: 10Gi, storageClass: ""}
  memory: 1Gi
  cpu: 100m

bookies:
  # Use 4 or more in production: the data of a lost bookie is re-replicated only if there is a spare bookie.
  replicas: 3
  volume: {size: 50Gi, storageClass: ""}
  # A second volume for the write-ahead log, such as {size: 10Gi, storageClass: fast}. It needs 2 GB plus memory_bytes.
  # Add it to a running release with the guide's steps for larger volumes. Never remove it, because a bookie that has
  # crashed does not start without its log.
  walVolume: {}
  memory: 1Gi
  cpu: 250m
  # Additional settings from deploy/settings/bookie.toml, such as memory_bytes: 256MiB
  settings: {}

brokers:
  replicas: 2
  memory: 1Gi
  cpu: 500m
  # Additional settings from deploy/settings/broker.toml, such as segment_bytes: 128MiB
  settings: {}
  # If true, Kafka clients can connect to port 9092.
  kafka: false
  # If true, Pulsar's clients can connect to port 6650, or with `kubectl port-forward` to port 6651 of a broker's pod.
  # The HTTP port then has Pulsar's admin routes, so Prometheus needs monitoringNamespaces.
  pulsar: false
  # If autoscale.replicas is above `replicas`, brokers are added up to that number while their CPU usage exceeds
  # `cpuPercent` of `cpu`. This needs the Kubernetes metrics server.
  autoscale: {replicas: 0, cpuPercent: 80}

# Whether bookies, and likewise etcd members, must run on different nodes. With `preferred`, they share a node if
# necessary. With `required`, a pod stays pending until a separate node is available.
spread: preferred

security:
  # The name of a cert-manager issuer in this namespace, which signs a CA for this release. If it is set, all
  # connections use TLS, and a new cluster admits only clients with a token. Either it or `insecure` is required.
  issuer: ""
  issuerKind: Issuer
  # If true, servers start without TLS and logins. Without an issuer, only network policies then protect the messages.
  insecure: false
  # A secret whose key ca.crt has the CAs of clients that log in with certificates. They must be independent of this
  # release's CA. Python clients then connect to port 7770, which outside.host does not expose. Requires `issuer`.
  clientCaSecret: ""
  # The user and group id of all pods. With `platform`, the chart sets none, so that OpenShift can assign them.
  userId: 65530

# Access for clients outside this Kubernetes cluster. Requires security.issuer.
outside:
  # The DNS name of one load balancer for all brokers, such as mq.example.com. Its ports are 7750, 6651 for Pulsar's
  # clients and 9094 for Kafka's. With brokers.kafka, each broker also gets its own, such as
  # magnetar-broker-0.mq.example.com.
  host: ""
  # If set, each broker gets a load balancer and a name in this domain, such as magnetar-broker-0.DOMAIN. All clients
  # are sent to these names, even those inside Kubernetes.
  domain: ""
  # The networks that may connect, such as 203.0.113.0/24. If empty, all networks may connect.
  networks: []
  # Any annotations that your cloud's load balancers need on the Services.
  annotations: {}

# If true, only Magnetar's own pods can connect to bookies and the metadata store. Brokers accept clients from this
# namespace, and from namespaces with the label that `helm install` prints.
networkPolicies: true

console:
  enabled: true
  memory: 256Mi
  # The console's address behind an Ingress, such as https://console.example.com. Each user logs in with a token, which
  # requires security.issuer. If empty, the console is reachable only through `kubectl port-forward`.
  url: ""
  # Required with `url`. It confirms that the Ingress controller may forward tokens to the console's pod in plaintext.
  insecure: false
  # The secret that has the console's own token, under the key `token`.
  tokenSecret: magnetar-console
  # tlsSecret names the secret with the Ingress certificate. If empty, the controller's default certificate is used.
  ingress: {className: "", tlsSecret: "", annotations: {}}

# Gateways offer HTTP on port 7630 and gRPC on port 7631 of the Service RELEASE-gateway, for programs in any language.
# With security.issuer, they require TLS and tokens. They admit the same namespaces as brokers, so give the namespace of
# an Ingress controller or of Prometheus the label that `helm install` prints.
gateway:
  replicas: 0
  memory: 1Gi
  cpu: 100m
  # Names under which callers reach the gateways, besides those of the Service, such as the host of an Ingress.
  hosts: []
  # The origins whose web pages may call the gateways, such as https://shop.example.com.
  origins: []

# Pipelines by name, each with a standby. docs/reference/pipelines.md describes their values. To add one, use
# --set-file pipelines.NAME.code=FILE.py
pipelines: {}

# Files for single sign-on. Set jwt_issuer, jwt_audience and jwt_keys in brokers.settings.
jwt:
  # A secret whose keys become files in /etc/magnetar/jwt, such as the provider's public keys or its CA.
  secret: ""
  # If true, brokers read the public keys of this Kubernetes cluster, so that pods can log in with the tokens of their
  # service accounts. This sets jwt_keys, jwt_keys_ca_file and jwt_keys_token_file.
  kubernetes: false

# Credentials for the bucket of tiered storage. Brokers get them, and so does the backup job, which a restore copies.
tier:
  # A secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  # Restart the brokers after you change it.
  credentialsSecret: ""
  # An existing service account to which your cloud grants access to the bucket, as an alternative to keys.
  serviceAccount: ""

backup:
  # The cron schedule of metadata backups. Backups are kept for a day. An empty schedule turns backups off.
  schedule: "*/10 * * * *"
  # How long bookies keep deleted data, which a restore may need. This must exceed the interval between backups.
  keepDeletedSeconds: 1500
  volume: {size: 2Gi, storageClass: ""}

# If true, installs the scrape configuration, the alert rules and the Grafana dashboard. Needs the Prometheus operator.
monitoring: false
# The namespaces, besides those of clients, that may reach the brokers' HTTP port. It has the metrics, but also the
# schema registry. If empty, `monitoring` admits the pods labelled as Prometheus in any namespace, unless brokers.pulsar
# is true. Without this list and brokers.pulsar, the port stays open to all namespaces in a release that was installed
# before 0.5.0, and with tools that use `helm template`, such as Argo CD. Only this list limits who may read the metrics
# of pipelines.
monitoringNamespaces: []

# If true, a job checks each upgrade or rollback first, and rejects it if it would remove replicas of messages.
upgradeCheck: true
