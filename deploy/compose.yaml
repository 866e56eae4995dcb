# A whole cluster on one host: three etcd members, three bookies, two brokers. Start, use and remove it with:
#
#   docker compose --file deploy/compose.yaml up --build --detach --wait
#   docker compose --file deploy/compose.yaml run --rm client topics list
#   docker compose --file deploy/compose.yaml down            # the volumes stay; --volumes removes the data as well
#
# The containers restart after a reboot of the host, except for a bookie whose disk has failed.
#
# The cluster has no TLS or authentication (MAGNETAR_INSECURE), so only the brokers' ports are published, and only on
# 127.0.0.1.
#
# | Client | On this host            | In another container  |
# | Python | 127.0.0.1:7650          | broker0:7650          |
# | Kafka  | 127.0.0.1:9092          | broker0:9092          |
# | Pulsar | pulsar://127.0.0.1:6650 | pulsar://broker0:6650 |
name: magnetar

x-etcd: &etcd
  # Older versions can return stale data after a pause or a leader change.
  image: quay.io/coreos/etcd:v3.5.36
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "etcdctl", "endpoint", "health"]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 60s

x-etcd-environment: &etcd-environment
  ETCD_DATA_DIR: /var/lib/etcd
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd0=http://etcd0:2380,etcd1=http://etcd1:2380,etcd2=http://etcd2:2380
  ETCD_INITIAL_CLUSTER_TOKEN: magnetar
  ETCD_INITIAL_CLUSTER_STATE: new
  # Old revisions are removed after an hour. Otherwise the store grows to its quota, and then refuses writes.
  ETCD_AUTO_COMPACTION_MODE: periodic
  ETCD_AUTO_COMPACTION_RETENTION: 1h
  ETCD_QUOTA_BACKEND_BYTES: &quota "8589934592"
  # Docker passes its proxy settings on to containers. The etcd members must bypass the proxy to reach each other.
  NO_PROXY: "*"

x-magnetar: &magnetar
  image: magnetar:local
  # Only bookie0 builds the shared image, because concurrent builds of the same image can fail.
  pull_policy: never
  # The image's health check requests the URL in READYZ.
  security_opt: ["no-new-privileges:true"]
  cap_drop: [ALL]
  read_only: true
  tmpfs: [/tmp]

x-bookie: &bookie
  <<: *magnetar
  # A bookie that could not fsync writes its failure file, and refuses to start until the file is deleted. Check the
  # disk first. The cluster keeps working with the other two bookies.
  restart: unless-stopped
  stop_grace_period: 60s
  depends_on: &after-etcd
    etcd0: {condition: service_healthy}
    etcd1: {condition: service_healthy}
    etcd2: {condition: service_healthy}

x-bookie-environment: &bookie-environment
  READYZ: http://127.0.0.1:7661/readyz
  MAGNETAR_INSECURE: "true"
  MAGNETAR_BOOKIE__METADATA: &metadata etcd://etcd0:2379,etcd1:2379,etcd2:2379
  MAGNETAR_BOOKIE__LISTEN: 0.0.0.0:7660
  MAGNETAR_BOOKIE__DATA_DIR: /var/lib/magnetar
  MAGNETAR_BOOKIE__FAILURE_FILE: /var/lib/magnetar-failure/failed

x-broker: &broker
  <<: *magnetar
  restart: unless-stopped
  # This must be longer than the broker's stop_s.
  stop_grace_period: 180s
  depends_on:
    <<: *after-etcd
    bookie0: {condition: service_healthy}
    bookie1: {condition: service_healthy}
    bookie2: {condition: service_healthy}

x-broker-environment: &broker-environment
  MAGNETAR_INSECURE: "true"
  MAGNETAR_BROKER__METADATA: *metadata
  MAGNETAR_BROKER__METADATA_QUOTA_BYTES: *quota
  MAGNETAR_BROKER__KAFKA_LISTEN: 0.0.0.0:9092
  MAGNETAR_BROKER__PULSAR_LISTEN: 0.0.0.0:6650
  # These two ports are for clients on the host, which cannot resolve the names of containers.
  MAGNETAR_BROKER__KAFKA_LISTENERS: host://0.0.0.0:19092
  MAGNETAR_BROKER__PULSAR_RELAY_LISTEN: 0.0.0.0:6651

services:
  etcd0:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd0
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd0:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd0:2380
    volumes: ["etcd0:/var/lib/etcd"]

  etcd1:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
    volumes: ["etcd1:/var/lib/etcd"]

  etcd2:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
    volumes: ["etcd2:/var/lib/etcd"]

  bookie0:
    <<: *bookie
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    pull_policy: missing
    command: ["bookie", "--set", "id=bookie0", "--set", "advertised_address=bookie0:7660"]
    environment: *bookie-environment
    volumes: ["bookie0:/var/lib/magnetar", "failure0:/var/lib/magnetar-failure"]

  bookie1:
    <<: *bookie
    command: ["bookie", "--set", "id=bookie1", "--set", "advertised_address=bookie1:7660"]
    environment: *bookie-environment
    volumes: ["bookie1:/var/lib/magnetar", "failure1:/var/lib/magnetar-failure"]

  bookie2:
    <<: *bookie
    command: ["bookie", "--set", "id=bookie2", "--set", "advertised_address=bookie2:7660"]
    environment: *bookie-environment
    volumes: ["bookie2:/var/lib/magnetar", "failure2:/var/lib/magnetar-failure"]

  broker0:
    <<: *broker
    command: ["broker", "--set", "id=broker0", "--set", "advertised_address=broker0:7650"]
    environment:
      <<: *broker-environment
      READYZ: http://127.0.0.1:7651/readyz
      MAGNETAR_BROKER__LISTEN: 0.0.0.0:7650
      MAGNETAR_BROKER__KAFKA_ADVERTISED_LISTENERS: host://127.0.0.1:9092
    ports: ["127.0.0.1:7650:7650", "127.0.0.1:7651:7651", "127.0.0.1:9092:19092", "127.0.0.1:6650:6651"]

  broker1:
    <<: *broker
    command: ["broker", "--set", "id=broker1", "--set", "advertised_address=broker1:7652"]
    environment:
      <<: *broker-environment
      READYZ: http://127.0.0.1:7653/readyz
      MAGNETAR_BROKER__LISTEN: 0.0.0.0:7652
      MAGNETAR_BROKER__KAFKA_ADVERTISED_LISTENERS: host://127.0.0.1:9093
    ports: ["127.0.0.1:7652:7652", "127.0.0.1:7653:7653", "127.0.0.1:9093:19092", "127.0.0.1:6651:6651"]

  # Runs the `magnetar` command in the cluster's network: docker compose run --rm client produce clicks < file
  client:
    <<: *magnetar
    profiles: [client]
    environment:
      MAGNETAR_SERVER: broker0:7650,broker1:7652
    healthcheck: {disable: true}
    depends_on:
      broker0: {condition: service_healthy}
      broker1: {condition: service_healthy}

volumes:
  etcd0:
  etcd1:
  etcd2:
  bookie0:
  bookie1:
  bookie2:
  failure0:
  failure1:
  failure2:
