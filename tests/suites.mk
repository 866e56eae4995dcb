# The test suites that take long or download programs. `make suite NAME=x` runs the target suite-x.
# Each suite needs an entry in .github/workflows/suites.yaml, which runs it every week, and one in
# tests/release/checks.py.

suite-list:
	@$(call LIST,suite-,,tests/suites.mk)

# Other names of these targets.
kafka-clients gateway-clients kubernetes packaging lake-engines full-size fuzz geo-roles: %: suite-%
mirror-test: suite-mirror

# The Java programs of these suites are short, and would spend much of their CPU time in the optimizing compiler.
suite-kafka-clients suite-kafka-differential suite-spark-flink suite-lake-engines: export JAVA_TOOL_OPTIONS := -XX:TieredStopAtLevel=1

suite-kafka-clients: $(VENV)/.dev ## Download Kafka's clients and tools and test them against a broker; REAL_KAFKA=1 tests against Kafka itself
	$(BIN)/python -m pytest --durations 10 $(or $(ONLY),tests/kafka/clients)

suite-kafka-differential: $(VENV)/.dev ## Download Kafka, and compare its responses to generated histories with those of three brokers; SEEDS=n, FIRST=x
	SEEDS=$(SEEDS) FIRST=$(FIRST) $(BIN)/python -m pytest tests/kafka/clients/test_differential.py tests/kafka/clients/test_acl_differential.py

suite-pulsar-clients: $(VENV)/.dev ## Download Pulsar's Java and Go clients and Spring Boot, and run them and the Python client while brokers and bookies are killed; KILLS=4, ONLY=language
	KILLS=$(KILLS) $(BIN)/python -m pytest -s $(addprefix tests/pulsar_listener/clients/,formats_suite.py kills_suite.py) -k '$(ONLY)'

suite-pulsar-differential: $(VENV)/.dev ## Download Pulsar, and compare the messages that it delivers in generated histories with those of three brokers; SEEDS=n, FIRST=x
	SEEDS=$(SEEDS) FIRST=$(FIRST) $(BIN)/python -m pytest tests/pulsar_listener/clients/differential_suite.py

suite-gateway-clients: $(VENV)/.dev ## Download gRPC for Go and Node.js and schemathesis, and test the gateway with them
	$(BIN)/python -m pytest --durations 10 $(or $(ONLY),tests/gateway/clients)

suite-celery: $(VENV)/.dev ## Run Celery tasks while workers, gateways and brokers are killed, and measure delayed tasks and idle workers; TASKS=5000, DELAYED=100000, WORKERS=200, ONLY=memory
	TASKS=$(TASKS) DELAYED=$(DELAYED) WORKERS=$(WORKERS) $(BIN)/python -m pytest -s tests/celery_transport/faults_suite.py -k '$(ONLY)'

suite-celery-programs: $(VENV)/.dev ## Download Airflow, Flower and django-celery-beat, run them on the transport for Celery, and switch from Redis and back; ONLY=airflow
	$(BIN)/python -m pytest tests/celery_transport/programs_suite.py -k '$(ONLY)'

suite-pulsar-admin: $(VENV)/.dev ## Download pulsar-admin and Pulsar's Java admin client, and run them against the HTTP routes
	$(BIN)/python -m pytest tests/pulsar_listener/clients/admin_suite.py

suite-kubernetes: $(VENV)/.dev etcd helm $(VENV)/kubernetes/bin/kubectl ## Test the Helm chart and its documented commands against a Kubernetes control plane that micromamba downloads
	CI=true $(BIN)/python -m pytest tests/cluster/test_kubernetes.py  # With CI=true, a skipped test fails

suite-packaging: $(VENV)/.dev etcd $(VENV)/debian/.ready $(VENV)/compose/bin/docker-compose ## Test the manual's commands for systemd, Docker and Compose on a Debian system that debootstrap downloads
	CI=true $(BIN)/python -m pytest tests/cluster/test_packaging.py

suite-extras: $(VENV)/.dev ## Install each extra alone from the wheel, with its lowest and its newest libraries, and run its page of the manual; ONLY=extra
	$(BIN)/python -m pytest -n 2 tests/docs/extras_suite.py -k '$(ONLY)'

suite-seaweedfs: $(VENV)/.dev $(VENV)/seaweedfs/bin/weed ## Test tiered storage on a SeaweedFS that micromamba downloads
	PATH="$(CURDIR)/$(VENV)/seaweedfs/bin:$$PATH" $(BIN)/python -m pytest tests/tier/seaweedfs_suite.py

suite-windows: $(VENV)/.dev ## Download Python for Windows, and test the client and the command line with it under Wine
	$(BIN)/python -m pytest tests/platforms/wine_suite.py

suite-lake-engines: $(VENV)/.dev ## Download Spark and ClickHouse and check that they can read the data lakes written by a pipeline that was killed
	$(BIN)/python -m pytest --durations 10 $(or $(ONLY),tests/pipelines/engines)

suite-spark-flink: $(VENV)/.dev ## Download Spark and Flink and check that they read the same values as a local query from JSON, Avro and a mirrored table
	$(BIN)/python -m pytest --durations 10 $(or $(ONLY),tests/kafka/clients/test_engine_values.py)

suite-random-queries: $(VENV)/.dev ## Compare random subqueries, and random queries over messy columns, with DuckDB; FACTOR=20 multiplies their number
	EXAMPLES_FACTOR=$(or $(FACTOR),20) $(BIN)/python -m pytest tests/pipelines/sql/test_messy_columns.py tests/pipelines/sql/test_subqueries.py tests/compat/test_running_queries_of_93672703.py

suite-full-size: $(VENV)/.dev etcd ## Run the full-size tests: Kafka clients with 1,000 lost responses and 500 shard moves, ten consumers reading 4 GB concurrently, an hour of splits and kills, an upgrade of filled bookies, and a million scheduled messages; needs 15 GB of disk
	FULL_SIZE=1 $(BIN)/python -m pytest -s -m full_size $(or $(ONLY),tests/broker/tier tests/kafka/test_faults.py tests/kafka/transactions tests/cluster) $(SELECT)

suite-soak: $(VENV)/.dev ## Run one cluster with a fault every minute, and check every message and that its use of resources levels off; MINUTES=60, TOPICS=9, FILL_GB=3, SEED=x
	PYTHONPATH=tests $(BIN)/python -m soak.run --minutes $(or $(MINUTES),60) --topics $(or $(TOPICS),9) --fill-gb $(or $(FILL_GB),3) $(if $(SEED),--seed $(SEED))

suite-disks: $(VENV)/.dev etcd ## Cut the power of servers on ext4 and XFS, with a control that skips fsyncs, and fill their disks at random moments; FAULTS=3, SEED=x, ONLY=power
	FAULTS=$(FAULTS) SEED=$(SEED) FILL_ROUNDS=25 $(BIN)/python -m pytest tests/cluster/disks_suite.py tests/bookie/storage/test_filled_disk.py -k '$(ONLY)'

suite-planted: $(VENV)/.dev ## Check that the simulator finds every planted bug
	$(BIN)/python tests/simulation/run.py --plant all --seeds 500
	$(BIN)/python tests/simulation/run.py --with pipelines --plant all --seeds 500

suite-fuzz: $(VENV)/.fuzz ## Fuzz the decoders of batches, Kafka requests, Kafka records and Pulsar frames with atheris; FUZZ_S=300 sets the seconds per decoder
	for target in $(or $(ONLY),batch requests records pulsar); do $(BIN)/python tests/fuzz/run.py $$target $(or $(FUZZ_S),300) || exit; done

suite-mirror: $(VENV)/.dev ## Mirror PostgreSQL under pgbench with 20 kills, and compare the copies in DuckDB and Delta with it; KILLS=n, SEED=x
	$(BIN)/python tests/performance/mirror.py --kills $(or $(KILLS),20) --seed $(or $(SEED),1)

suite-migrations: $(VENV)/.dev postgresql ## Migrate mirrored tables at random while processes are killed, and run the mirror's tests on the newest PostgreSQL; SEEDS=40 FIRST=1
	POSTGRES=newest MIGRATION_SEEDS=$(or $(SEEDS),40) MIGRATION_FIRST=$(or $(FIRST),1) MIGRATION_ROUNDS=5 \
		$(BIN)/python -m pytest -n 2 tests/pipelines/mirror

suite-geo-roles: $(VENV)/.dev ## Switch and fail over between two clusters while applications run; SWITCHES=10 FAILOVERS=5; SEED=x repeats the order
	$(BIN)/python tests/geo/roles/run.py --switches $(or $(SWITCHES),10) --failovers $(or $(FAILOVERS),5) $(if $(SEED),--seed $(SEED))

$(VENV)/kubernetes/bin/kubectl: | $(VENV)/bin/python
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/kubernetes --channel conda-forge kubernetes-server=1.34 kubernetes-client=1.34

$(VENV)/seaweedfs/bin/weed: | $(VENV)/bin/python
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/seaweedfs --channel conda-forge seaweedfs

# Pinned to a version that works with Debian 12's Docker.
$(VENV)/compose/bin/docker-compose: | $(VENV)/bin/python
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/compose --channel conda-forge docker-compose=2.29

$(VENV)/debian/etc/pip.conf: | $(VENV)/bin/python
	debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus bookworm $(VENV)/debian
	rm -r $(VENV)/debian/usr/local
	micromamba create --quiet --yes --always-copy --prefix $(CURDIR)/$(VENV)/debian/usr/local --relocate-prefix /usr/local \
		--channel conda-forge python=$(PYTHON_VERSION) pip
	printf '[global]\nno-index = true\nfind-links = /srv/wheels\n' >$@

# The Debian system has no network access in the tests, so download all wheels that the installation needs in advance.
$(VENV)/debian/.ready: pyproject.toml $(VENV)/debian/etc/pip.conf
	$(BIN)/python -m pip download --quiet --disable-pip-version-check --only-binary :all: \
		--dest $(VENV)/debian/srv/wheels ".[$$(sed -n 's/^ARG EXTRAS=//p' deploy/Dockerfile)]" hatchling
	@touch $@
