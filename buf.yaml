version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
  # These describe the protocols of other systems.
  ignore:
    - proto/magnetar/etcd
    - proto/magnetar/wire/pulsar
