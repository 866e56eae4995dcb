# Run `make` to list the targets. CI runs the same targets.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PROTO_VENV := .venv-proto
OTHER_VENV := .venv-other
LOWEST_VENV := .venv-lowest
NEWEST_PYTHON := 3.14
# The tests start hundreds of processes. Without cached bytecode, each process would compile all modules.
unexport PYTHONDONTWRITEBYTECODE
# Use more workers than there are cores (two), because many tests wait for processes and timeouts.
PYTEST := $(BIN)/python -m pytest -n 5 --dist worksteal
PROTO_FILES := $(wildcard proto/magnetar/v1/*.proto proto/magnetar/api/v1/*.proto proto/magnetar/etcd/*.proto)

.DEFAULT_GOAL := help
.PHONY: help docs demo screenshots test test-integration test-system test-all test-fast test-delayed test-other-python cluster-test kafka-clients kubernetes packaging lake-engines full-size sim sim-pipelines sim-tiers soak takeover tls-cost hand-off cuts repair rebalance bench bench-check bench-released bench-peers bench-pipelines bench-backlog allocations
.PHONY: geo-link geo-roles sim-geo sim-transactions transactions sim-compaction compaction bench-gateway gateway-clients bench-scaling bench-topics test-lowest fuzz check tiers-check helm minio tiering mirror-test proto proto-check kafka-tables deploy-check clean

help: ## List the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F':.*## ' '{printf "  make %-17s %s\n", $$1, $$2}'

demo: $(VENV)/.server ## Publish and read 27,004 real flights, split and merge shards, kill the server, rebalance, archive, and check that nothing is lost
	$(BIN)/python tests/demo.py

docs: $(VENV)/.dev ## Build the manual as a searchable site in build/site, with the API, CLI, settings and metrics references
	PYTHONPATH=tests $(BIN)/python -m mkdocs build --strict

screenshots: $(VENV)/.dev ## Take the README's screenshot of the console with Debian's chromium
	PYTHONPATH=tests $(BIN)/python tests/screenshots.py

test: $(VENV)/.test ## Run the unit tests of all packages; needs only Python
	$(PYTEST) --tier unit

test-integration: $(VENV)/.dev ## Run the slow tests and the tests that start processes: the manual, the CLI, etcd, Kafka clients, pipelines
	$(PYTEST) --tier integration

test-system: $(VENV)/.dev helm minio ## Run the tests that need root, Helm, MinIO, the git history, or Debian's chromium, postgresql, prometheus and strace
	$(PYTEST) --tier system

test-all: $(VENV)/.dev helm minio ## Run all three tiers of tests
	$(PYTEST)

test-fast: test

test-delayed: $(VENV)/.dev helm minio ## Run the tests with random delays to find tests that depend on the order of events; SEED=x sets the seed, ONLY= selects tests
	$(BIN)/python -m pytest -n 10 --dist worksteal -p testing.delays --delays $(or $(SEED),$(shell date +%s)) $(ONLY)

test-other-python: $(OTHER_VENV)/.ready ## Run the client's unit tests and three simulated clusters on the newest supported Python; ONLY= selects tests
	$(OTHER_VENV)/bin/python -m pytest -n 2 --tier unit $(or $(ONLY),tests/client)
	$(OTHER_VENV)/bin/python tests/simulation/run.py --seeds 3 --first 1

# Old versions of fastavro treat an Avro duration as 12 bytes, so the test that sends a timedelta does not apply.
test-lowest: $(LOWEST_VENV)/.ready ## Run the tests that depend most on libraries, with the lowest declared version of each library; ONLY= selects tests
	$(LOWEST_VENV)/bin/python -m pytest -n 2 -m 'not slow and not system' -k 'not durations_of_avro' $(or $(ONLY),$(addprefix tests/, \
		wire client/schema client/test_testing.py schema_registry http_api pipelines/model pipelines/sql pipelines/sinks \
		broker/with_clients/test_periodic.py broker/with_clients/test_tracing.py end_to_end/test_taskiq.py gateway/test_http.py gateway/test_grpc.py))

cluster-test: $(VENV)/.dev ## Test real processes under load with kills, pauses, network partitions and full disks; ONLY= selects tests
	$(BIN)/python -m pytest -s --durations 20 $(or $(ONLY),tests/cluster)

kafka-clients: $(VENV)/.dev ## Download Kafka's clients and tools and test them against a broker; REAL_KAFKA=1 tests against Kafka itself
	$(BIN)/python -m pytest --durations 10 $(or $(ONLY),tests/kafka/clients)

gateway-clients: $(VENV)/.dev ## Download gRPC for Go and Node.js and schemathesis, and test the gateway with them
	$(BIN)/python -m pytest --durations 10 $(or $(ONLY),tests/gateway/clients)

bench-gateway: $(VENV)/.dev ## Compare batched publishing through the gateway with the Python client; SIZE=1024 sets the bytes per message
	$(BIN)/python tests/performance/gateway_rate.py --size $(or $(SIZE),1024)

kubernetes: $(VENV)/.dev helm $(VENV)/kubernetes/bin/kubectl ## Test the Helm chart and its documented commands against a Kubernetes control plane that micromamba downloads
	CI=true $(BIN)/python -m pytest -n 2 tests/cluster/test_kubernetes.py  # With CI=true, a skipped test fails

packaging: $(VENV)/.dev $(VENV)/debian/.ready $(VENV)/compose/bin/docker-compose ## Test the manual's commands for systemd, Docker and Compose on a Debian system that debootstrap downloads
	CI=true $(BIN)/python -m pytest tests/cluster/test_packaging.py

lake-engines: $(VENV)/.dev ## Download Spark and ClickHouse and check that they can read the data lakes written by a pipeline that was killed
	$(BIN)/python -m pytest --durations 10 $(or $(ONLY),tests/pipelines/engines)

full-size: $(VENV)/.dev ## Run the full-size tests: Kafka clients with 1,000 lost responses and 500 shard moves, ten consumers reading 4 GB concurrently, and an hour of splits and kills; needs 15 GB of disk
	FULL_SIZE=1 $(BIN)/python -m pytest -s -m full_size $(or $(ONLY),tests/broker/tier tests/kafka/test_faults.py tests/kafka/transactions tests/cluster)

sim: $(VENV)/.dev ## Simulate clusters with faults; SEEDS=n runs n seeds, FIRST=x sets the first seed, SEED=x repeats one seed
	$(BIN)/python tests/simulation/run.py $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)))

fuzz: $(VENV)/.dev ## Fuzz the decoders of batches, Kafka requests and Kafka records with atheris; FUZZ_S=300 sets the seconds per decoder
	$(BIN)/python -m pip install -q 'atheris>=3,<4'
	for target in $(or $(ONLY),batch requests records); do $(BIN)/python tests/fuzz/run.py $$target $(or $(FUZZ_S),300) || exit; done

sim-tiers: $(VENV)/.dev ## Simulate clusters with tiered storage and a faulty object store; SEEDS=n, or SEED=x to repeat one
	$(BIN)/python tests/simulation/tiers.py $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)))

sim-compaction: $(VENV)/.dev ## Simulate clusters with a compacted topic and table views; SEEDS=n, or SEED=x to repeat one
	$(BIN)/python tests/simulation/compaction.py $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)))

sim-transactions: $(VENV)/.dev ## Simulate clusters whose clients publish and acknowledge in transactions; SEEDS=n, or SEED=x to repeat one
	$(BIN)/python tests/simulation/transactions.py $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)))

sim-geo: $(VENV)/.dev ## Simulate two clusters that replicate a namespace, switch and fail over; SEEDS=n, or SEED=x to repeat one
	$(BIN)/python tests/simulation/geo.py $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)))

transactions: $(VENV)/.dev ## Check transactions with real processes; RUN=sum runs them through splits and killed brokers, RUN=ratios compares them with plain sends
	$(BIN)/python tests/performance/transactions.py $(or $(RUN),sum) --data-dir $(or $(DATA_DIR),.)

sim-pipelines: $(VENV)/.dev ## Simulate pipelines whose instances are killed, paused and replaced; SEEDS=n runs n seeds, SEED=x repeats one seed
	$(BIN)/python tests/simulation/pipelines.py $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)))

soak: ROUNDS ?= 10
soak: $(VENV)/.dev ## Run the cluster tests ROUNDS times and 10,000 simulator seeds, and check that the simulator finds every injected bug; takes hours
	for round in $$(seq $(ROUNDS)); do $(BIN)/python -m pytest tests/cluster -s || exit 1; done
	$(BIN)/python tests/simulation/run.py --seeds 10000 --brief
	$(BIN)/python tests/simulation/run.py --plant all --seeds 500

takeover: $(VENV)/.dev ## Measure how long the topics of a killed broker are unavailable; TOPICS=n sets the number of topics
	$(BIN)/python tests/performance/takeover.py --topics $(or $(TOPICS),2000)

tls-cost: $(VENV)/.dev ## Measure the overhead of TLS on all connections, compared with a plaintext cluster
	$(BIN)/python tests/performance/tls.py

hand-off: $(VENV)/.dev ## Measure how long publishing pauses when a busy topic moves to another broker
	$(BIN)/python tests/performance/hand_off.py

cuts: $(VENV)/.dev ## Measure how long publishing pauses when shards split and merge, and how soon consumers resume; SPLITS=n sets the number of splits
	$(BIN)/python tests/performance/cuts.py --splits $(or $(SPLITS),500)

repair: $(VENV)/.dev ## Measure how long re-replicating a lost bookie takes, and how it affects producers; SIZE=5GB sets the amount of data
	$(BIN)/python tests/performance/repair.py --size $(or $(SIZE),5GB)

rebalance: $(VENV)/.dev ## Measure how long a new bookie takes to get its share of 5 GB
	$(BIN)/python tests/performance/rebalance.py

tiering: $(VENV)/.dev minio ## Check and measure tiered storage with MinIO: ONLY=faults, latency or throughput; SIZE=100MB for a short run; AGAINST=commit
	status=0; for run in $(or $(ONLY),faults latency throughput); do \
		$(BIN)/python tests/performance/tiering/run.py $$run $(if $(SIZE),--size $(SIZE)) $(if $(AGAINST),--against $(AGAINST)) --data-dir $(or $(DATA_DIR),.) || status=1; \
	done; exit $$status

mirror-test: $(VENV)/.dev ## Mirror PostgreSQL under pgbench with 20 kills, and compare the copies in DuckDB and Delta with it; KILLS=n, SEED=x
	$(BIN)/python tests/performance/mirror.py --kills $(or $(KILLS),20) --seed $(or $(SEED),1)

geo-link: $(VENV)/.dev ## Check and measure the replication of messages between two clusters: ONLY=faults, ratios or unused; AGAINST=commit
	status=0; for run in $(or $(ONLY),faults ratios unused); do \
		$(BIN)/python tests/performance/geo_link.py $$run $(if $(AGAINST),--against $(AGAINST)) --data-dir $(or $(DATA_DIR),.) || status=1; \
	done; exit $$status

geo-roles: $(VENV)/.dev ## Switch and fail over between two clusters while applications run; SWITCHES=10 FAILOVERS=5; SEED=x repeats the order
	$(BIN)/python tests/geo/roles/run.py --switches $(or $(SWITCHES),10) --failovers $(or $(FAILOVERS),5) $(if $(SEED),--seed $(SEED))

compaction: $(VENV)/.dev ## Check and measure compaction: ONLY=storage, neighbour or memory; SCALE=0.2 for a short run
	status=0; for run in $(or $(ONLY),storage neighbour memory); do \
		$(BIN)/python tests/performance/compaction.py $$run --scale $(or $(SCALE),1) --data-dir $(or $(DATA_DIR),.) || status=1; \
	done; exit $$status

bench: $(VENV)/.dev ## Run all benchmarks that have a performance goal; takes hours, or minutes with QUICK=1; ONLY=words selects benchmarks, DATA_DIR=path selects the disk
	$(BIN)/python tests/performance/bench.py $(if $(QUICK),--quick) $(if $(ONLY),--only '$(ONLY)') --data-dir $(or $(DATA_DIR),.)

bench-check: $(VENV)/.dev ## Run a short benchmark that checks performance ratios that must hold on any machine
	$(BIN)/python tests/performance/bench.py --check --data-dir $(or $(DATA_DIR),.)

bench-released: $(VENV)/.dev ## Compare the benchmark workloads with the first release in short alternating runs; ONLY=words selects workloads, AGAINST=path compares with another checkout
	$(BIN)/python tests/performance/released.py $(if $(ONLY),--only '$(ONLY)') $(if $(AGAINST),--against $(AGAINST)) --data-dir $(or $(DATA_DIR),.)

allocations: $(VENV)/.dev ## Measure the memory that the broker allocates for each batch, compared with the first release; needs a C compiler
	$(BIN)/python tests/performance/allocations.py --data-dir $(or $(DATA_DIR),.)

bench-peers: $(VENV)/.dev ## Run the benchmarks against NATS, Kafka and Pulsar, which are downloaded into MAGNETAR_PEERS_CACHE
	$(BIN)/python tests/performance/peers/run.py $(if $(ONLY),--only '$(ONLY)') --data-dir $(or $(DATA_DIR),.)

bench-scaling: $(VENV)/.dev ## Measure the throughput of 3, 6 and 9 bookies that each have the same limited disk bandwidth
	$(BIN)/python tests/performance/scaling.py --data-dir $(or $(DATA_DIR),.)

bench-topics: $(VENV)/.dev ## Measure memory, idle CPU time, listings and failover with 10,000 and 100,000 topics; TOPICS='n m' sets other numbers; needs Debian's etcd-server
	$(BIN)/python tests/performance/many_topics.py $(if $(TOPICS),--topics $(TOPICS)) --data-dir $(or $(DATA_DIR),.)

bench-pipelines: $(VENV)/.dev ## Measure the latency from an input row to its result, compared with Quix Streams and Spark, which are downloaded
	$(BIN)/python tests/performance/peers/latency_of_results.py $(if $(ONLY),--only '$(ONLY)') --data-dir $(or $(DATA_DIR),.)

bench-backlog: $(VENV)/.dev ## Measure the CPU time that a pipeline needs to process a backlog; AGAINST=path compares with another checkout
	$(BIN)/python tests/performance/backlog.py $(if $(AGAINST),--against $(AGAINST))

check: $(VENV)/.dev proto-check deploy-check ## Run the linters, and check types, import rules and generated files
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/buf lint
	$(BIN)/lint-imports

tiers-check: $(VENV)/.dev ## Check that every test is in exactly one tier
	PYTHONPATH=tests $(BIN)/python -m testing.tiers

deploy-check: $(VENV)/.dev helm ## Lint the files in deploy/
	$(BIN)/hadolint deploy/Dockerfile
	$(BIN)/yamllint --strict --config-file deploy/yamllint.yaml deploy
	$(BIN)/check-jsonschema --builtin-schema vendor.compose-spec deploy/compose.yaml deploy/compose.pipeline.yaml
	deploy/systemd/verify.sh
	PYTHONPATH=tests $(BIN)/python -m testing.helm

proto: $(PROTO_VENV)/.ready ## Generate the protobuf stubs
	$(PROTO_VENV)/bin/python -m grpc_tools.protoc -Iproto --python_out=proto --pyi_out=proto $(PROTO_FILES)

proto-check: $(PROTO_VENV)/.ready ## Check that the protobuf stubs match their .proto files
	@out=$$(mktemp -d) && $(PROTO_VENV)/bin/python -m grpc_tools.protoc -Iproto --python_out=$$out --pyi_out=$$out $(PROTO_FILES) \
		&& for f in $$(cd $$out && find magnetar -type f); do cmp -s $$out/$$f proto/$$f || { echo "proto/$$f is stale: run make proto"; exit 1; }; done; \
		status=$$?; rm -rf $$out; exit $$status

kafka-tables: $(VENV)/.dev ## Generate the tables of Kafka protocol messages from the kafka-clients JAR; needs Maven
	@folder=$$(mktemp -d) && mvn -q dependency:copy -Dartifact=org.apache.kafka:kafka-clients:4.4.0 -DoutputDirectory=$$folder \
		&& $(BIN)/python proto/kafka_tables.py $$folder/kafka-clients-4.4.0.jar > $$folder/tables.py \
		&& $(BIN)/ruff format -q --line-length 120 $$folder/tables.py && cp $$folder/tables.py proto/magnetar/wire/kafka/tables.py; \
		status=$$?; rm -rf $$folder; exit $$status

clean: ## Remove virtual environments and caches
	rm -rf $(VENV) $(PROTO_VENV) $(OTHER_VENV) $(LOWEST_VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis

$(VENV)/bin/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null \
		|| { echo "magnetar needs Python 3.11 or newer: apt-get install python3.11 python3.11-venv, or set PYTHON=/path/to/python"; exit 1; }
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null \
		|| { echo "this Python cannot make virtual environments: apt-get install python3-venv"; exit 1; }
	$(PYTHON) -m venv $(VENV)

$(VENV)/.server: pyproject.toml | $(VENV)/bin/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[server]'
	@touch $@

$(VENV)/.test: pyproject.toml | $(VENV)/bin/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[server,schemas,snappy,test]'
	@touch $@ $(VENV)/.server

$(VENV)/.dev: pyproject.toml | $(VENV)/bin/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[server,dev]'
	@touch $@ $(VENV)/.server $(VENV)/.test

helm: $(if $(shell command -v helm),,$(VENV)/helm/bin/helm) ## Install Helm from conda-forge, unless it is on the PATH

$(VENV)/helm/bin/helm: | $(VENV)/bin/python
	@command -v micromamba >/dev/null || { echo "Helm is missing: put helm on the PATH, or install micromamba to download it"; exit 1; }
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/helm --channel conda-forge kubernetes-helm=4

minio: $(if $(shell command -v minio),,$(VENV)/minio/bin/minio) ## Install MinIO from conda-forge, unless it is on the PATH

$(VENV)/minio/bin/minio: | $(VENV)/bin/python
	@command -v micromamba >/dev/null || { echo "MinIO is missing: put minio on the PATH, or install micromamba to download it"; exit 1; }
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/minio --channel conda-forge 'minio-server>=2025.01.20'

$(VENV)/kubernetes/bin/kubectl: | $(VENV)/bin/python
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/kubernetes --channel conda-forge kubernetes-server=1.34 kubernetes-client=1.34

# Pinned to a version that works with Debian 12's Docker.
$(VENV)/compose/bin/docker-compose: | $(VENV)/bin/python
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/compose --channel conda-forge docker-compose=2.29

$(VENV)/debian/etc/pip.conf: | $(VENV)/bin/python
	debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,python3-venv,python3-pip,python-is-python3 bookworm $(VENV)/debian
	printf '[global]\nno-index = true\nfind-links = /srv/wheels\n' >$@

# The Debian system has no network access in the tests, so download all wheels that the installation needs in advance.
$(VENV)/debian/.ready: pyproject.toml $(VENV)/debian/etc/pip.conf
	$(BIN)/python -m pip download --quiet --disable-pip-version-check --python-version 3.11 --only-binary :all: \
		--dest $(VENV)/debian/srv/wheels '.[server]' hatchling
	@touch $@

# The second installation adds current versions of the test tools, and keeps the versions that the first one chose.
$(LOWEST_VENV)/.ready: $(VENV)/.dev
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(LOWEST_VENV)
	$(BIN)/uv pip install --quiet --python $(LOWEST_VENV) --resolution lowest-direct -e '.[server,schemas,delta,iceberg,postgres,dlt,functions,cron,opentelemetry,taskiq]' 'opentelemetry-sdk>=1.38'
	$(BIN)/uv pip install --quiet --python $(LOWEST_VENV) -e '.[test]' 'pyiceberg[sql-sqlite]'
	@touch $@

$(OTHER_VENV)/bin/python:
	python$(NEWEST_PYTHON) -m venv $(OTHER_VENV) 2>/dev/null \
		|| micromamba create --quiet --yes --prefix $(CURDIR)/$(OTHER_VENV) --channel conda-forge python=$(NEWEST_PYTHON) pip

$(OTHER_VENV)/.ready: pyproject.toml | $(OTHER_VENV)/bin/python
	$(OTHER_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -e '.[server,schemas,test]'
	@touch $@

# Pinned to a version whose stubs work with protobuf 6 and 7, so that the client can be installed with either.
$(PROTO_VENV)/.ready: | $(VENV)/bin/python
	$(PYTHON) -m venv $(PROTO_VENV)
	$(PROTO_VENV)/bin/python -m pip install --quiet --disable-pip-version-check 'grpcio-tools==1.76.0'
	@touch $@
