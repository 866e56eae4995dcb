# The benchmarks. `make bench NAME=x` runs the target bench-x.

bench-list:
	@$(call LIST,bench-,,tests/performance/benchmarks.mk)

# Other names of these targets.
transactions takeover tls-cost hand-off cuts repair rebalance tiering geo-link compaction allocations: %: bench-%

bench-goals: $(VENV)/.dev ## Run all benchmarks that have a performance goal; takes hours, or minutes with QUICK=1; ONLY=words selects benchmarks, DATA_DIR=path selects the disk
	$(BIN)/python tests/performance/bench.py $(if $(QUICK),--quick) $(if $(ONLY),--only '$(ONLY)') --data-dir $(or $(DATA_DIR),.)

bench-figures: ## Measure all figures of the manual's performance page, or continue that; takes two hours; FIGURES='replay kafka' selects some
	$(MAKE) --keep-going -j 1 $(FIGURES:%=$(FIGURES_DIR)/%.txt)

bench-gateway: $(VENV)/.dev ## Compare batched publishing through the gateway with the Python client; SIZE=1024 sets the bytes per message
	$(BIN)/python tests/performance/gateway_rate.py --size $(or $(SIZE),1024)

bench-queues: $(VENV)/.dev ## Compare Python queues and HTTP pulls with the last release; RUN=memory shows the memory that leases take
	$(BIN)/python tests/performance/queues.py $(or $(RUN),rates)

bench-requests: $(VENV)/.dev ## Check that a request takes at most 2.5 times the latency of one job
	$(BIN)/python tests/performance/request_latency.py

bench-fair: $(VENV)/.dev ## Count the jobs ahead of a small tenant's in a fair queue; RUN=scan times the scan of a backlog, RUN=rates compares throughput
	$(BIN)/python tests/performance/fair.py $(or $(RUN),ahead)

bench-transactions: $(VENV)/.dev ## Check transactions with real processes; RUN=sum runs them through splits and killed brokers, RUN=ratios compares them with plain sends
	$(BIN)/python tests/performance/transactions.py $(or $(RUN),sum) --data-dir $(or $(DATA_DIR),.)

bench-outbox: $(VENV)/.dev ## Check that an outbox's relay reaches half the rate at which PostgreSQL commits rows; DURATION=10 sets the seconds; needs root and Debian's postgresql
	$(BIN)/python tests/performance/outbox.py --seconds $(or $(DURATION),10)

bench-relay: $(VENV)/.dev ## Compare publishing through a relaying broker with direct publishing; needs root, and Debian's iproute2 and haproxy
	$(BIN)/python tests/performance/relay.py

bench-takeover: $(VENV)/.dev ## Measure how long the topics of a killed broker are unavailable; TOPICS=n sets the number of topics
	$(BIN)/python tests/performance/takeover.py --topics $(or $(TOPICS),2000)

bench-false-alarms: $(VENV)/.dev ## Count needless takeovers on a fully loaded machine, beside the last release or the checkout OTHER=path; DURATION=900 sets the seconds
	$(BIN)/python tests/performance/false_alarms.py --seconds $(or $(DURATION),900) $(if $(OTHER),--other $(OTHER)) --data-dir $(or $(DATA_DIR),.)

bench-pauses: $(VENV)/.dev etcd ## Measure how long clients wait when a server, disk or link fails; ONLY='broker-killed slow-disk' selects faults; needs root, and Debian's iproute2 and nftables
	$(BIN)/python tests/performance/pauses/run.py $(ONLY)

bench-tls-cost: $(VENV)/.dev ## Measure the overhead of TLS on all connections, compared with a plaintext cluster
	$(BIN)/python tests/performance/tls.py

bench-hand-off: $(VENV)/.dev ## Measure how long publishing pauses when a busy topic moves to another broker
	$(BIN)/python tests/performance/hand_off.py

bench-cuts: $(VENV)/.dev ## Measure how long publishing pauses when shards split and merge, and how soon consumers resume; SPLITS=n sets the number of splits
	$(BIN)/python tests/performance/cuts.py --splits $(or $(SPLITS),500)

bench-repair: $(VENV)/.dev ## Measure how long re-replicating a lost bookie takes, and how it affects producers; SIZE=5GB sets the amount of data
	$(BIN)/python tests/performance/repair.py --size $(or $(SIZE),5GB)

bench-rebalance: $(VENV)/.dev ## Measure how long a new bookie takes to get its share of 5 GB
	$(BIN)/python tests/performance/rebalance.py

bench-small-moves: $(VENV)/.dev etcd ## Measure what the move of a small segment costs with 6 and with 30 bookies
	$(BIN)/python tests/performance/small_moves.py

bench-rebuild: $(VENV)/.dev etcd ## Measure a rebuild of the metadata, a new bookie's copy of it, and etcd's load from the copies; SEGMENTS='n m' sets the numbers of segments
	$(BIN)/python tests/performance/rebuild.py $(SEGMENTS)

bench-planning: $(VENV)/.dev ## Measure the time and memory for planning a rebalance of 100 bookies; SEGMENTS='n m' sets the numbers of segments
	$(BIN)/python tests/performance/planning.py $(SEGMENTS)

bench-balancing: $(VENV)/.dev ## Measure how automatic balancing affects the latency of publishing
	$(BIN)/python tests/performance/balancing.py

bench-flush-rate: $(VENV)/.dev ## Measure how fast a bookie's store accepts data; DATA_DIR=path selects the disk
	$(BIN)/python tests/performance/flush_rate.py --directory $(or $(DATA_DIR),.)

bench-filling: $(VENV)/.dev ## Measure what a bookie's store costs as it fills and while retention deletes from it; OPTIONS=--help lists the options
	$(BIN)/python tests/performance/filling.py $(OPTIONS)

bench-large-store: $(VENV)/.dev ## Measure a bookie's store with as many files and index records as 4 TB have
	$(BIN)/python tests/performance/large_store.py

bench-sustained: $(VENV)/.dev ## Publish single messages to 100 partitions for seven minutes, and compare the last minute with the first
	$(BIN)/python tests/performance/sustained.py $(OPTIONS)

bench-tiering: $(VENV)/.dev minio ## Check and measure tiered storage with MinIO: ONLY=faults, latency or throughput; SIZE=100MB for a short run; AGAINST=commit
	status=0; for run in $(or $(ONLY),faults latency throughput); do \
		$(BIN)/python tests/performance/tiering/run.py $$run $(if $(SIZE),--size $(SIZE)) $(if $(AGAINST),--against $(AGAINST)) --data-dir $(or $(DATA_DIR),.) || status=1; \
	done; exit $$status

bench-geo-link: $(VENV)/.dev ## Check and measure the replication of messages between two clusters: ONLY=faults, ratios or unused; AGAINST=commit
	status=0; for run in $(or $(ONLY),faults ratios unused); do \
		$(BIN)/python tests/performance/geo_link.py $$run $(if $(AGAINST),--against $(AGAINST)) --data-dir $(or $(DATA_DIR),.) || status=1; \
	done; exit $$status

bench-compaction: $(VENV)/.dev ## Check and measure compaction: ONLY=storage, neighbour or memory; SCALE=0.2 for a short run
	status=0; for run in $(or $(ONLY),storage neighbour memory); do \
		$(BIN)/python tests/performance/compaction.py $$run --scale $(or $(SCALE),1) --data-dir $(or $(DATA_DIR),.) || status=1; \
	done; exit $$status

bench-check: $(VENV)/.dev ## Run a short benchmark that checks performance ratios that must hold on any machine
	$(BIN)/python tests/performance/bench.py --check --data-dir $(or $(DATA_DIR),.)

bench-released: $(VENV)/.dev ## Compare the benchmark workloads with the latest release in short alternating runs; ONLY=words selects workloads, AGAINST=path compares with another checkout, OPTIONS=--help lists more
	$(BIN)/python tests/performance/released.py $(if $(ONLY),--only '$(ONLY)') $(if $(AGAINST),--against $(AGAINST)) --data-dir $(or $(DATA_DIR),.) $(OPTIONS)

bench-allocations: $(VENV)/.dev ## Measure the memory that the broker allocates for each batch, compared with the last release; needs a C compiler
	$(BIN)/python tests/performance/allocations.py --data-dir $(or $(DATA_DIR),.)

bench-peers: $(VENV)/.dev ## Run the benchmarks against NATS, Kafka and Pulsar, which are downloaded into MAGNETAR_PEERS_CACHE
	$(BIN)/python tests/performance/peers/run.py $(if $(ONLY),--only '$(ONLY)') --data-dir $(or $(DATA_DIR),.)

bench-programs: $(VENV)/.dev ## Compare programs written as in the manual with those for Kafka's and Pulsar's clients; ONLY=readme selects programs, OPTIONS=--help lists them
	set -f; $(BIN)/python tests/performance/peers/programs.py $(ONLY) --data-dir $(or $(DATA_DIR),.) $(OPTIONS)

bench-jobs: $(VENV)/.dev ## Compare the CPU time and latency of single jobs with NATS and Pulsar, which are downloaded; OPTIONS=--help lists the options
	$(BIN)/python tests/performance/peers/jobs.py --data-dir $(or $(DATA_DIR),.) $(OPTIONS)

bench-replay: $(VENV)/.dev ## Compare reading a backlog from disk with Kafka and Pulsar, which are downloaded; OPTIONS=--help lists the options
	$(BIN)/python tests/performance/peers/replay.py --data-dir $(or $(DATA_DIR),.) $(OPTIONS)

bench-single-sends: $(VENV)/.dev ## Compare one send with the asyncio client, the blocking client and confluent-kafka, on the same cluster
	$(BIN)/python tests/performance/single_sends.py --data-dir $(or $(DATA_DIR),.) $(OPTIONS)

bench-steady: $(VENV)/.dev ## Compare latency, CPU time and memory at a fixed rate with Kafka, which is downloaded; OPTIONS=--help lists the options
	$(BIN)/python tests/performance/peers/steady.py --data-dir $(or $(DATA_DIR),.) $(OPTIONS)

bench-replacement: $(VENV)/.dev etcd ## Compare the replacement of a storage node with Kafka, which is downloaded; OPTIONS=--help lists the options
	$(BIN)/python tests/performance/peers/replacement.py --data-dir $(or $(DATA_DIR),.) $(OPTIONS)

bench-scaling: $(VENV)/.dev ## Measure the throughput of 3, 6 and 9 bookies that each have the same limited disk bandwidth
	$(BIN)/python tests/performance/scaling.py --data-dir $(or $(DATA_DIR),.)

bench-more-bookies: $(VENV)/.dev ## Measure what more bookies cost and gain; RUN='cost --brokers 3', or relief, disks, slow, failures, reads or filling; AGAINST=path compares with another checkout
	$(BIN)/python tests/performance/more_bookies.py $(or $(RUN),cost) $(if $(AGAINST),--against $(AGAINST)) --data-dir $(or $(DATA_DIR),.)

bench-placement: $(VENV)/.dev ## Simulate the placement of segments on 100 bookies for a month, with 3, 10 and 100 brokers; takes 15 minutes
	$(BIN)/python tests/performance/placement_month.py

bench-placement-filling: $(VENV)/.dev ## Simulate how evenly 4 to 30 disks fill with 1 to 2,000 active shards and up to 20 brokers; takes three minutes
	$(BIN)/python tests/performance/placement_filling.py 3

bench-topics: $(VENV)/.dev etcd ## Measure memory, idle CPU time, listings and failover with 10,000 and 100,000 topics; TOPICS='n m' sets other numbers
	$(BIN)/python tests/performance/many_topics.py $(if $(TOPICS),--topics $(TOPICS)) --data-dir $(or $(DATA_DIR),.)

bench-pipelines: $(VENV)/.dev ## Measure the latency from an input row to its result, compared with Quix Streams and Spark, which are downloaded
	$(BIN)/python tests/performance/peers/latency_of_results.py $(if $(ONLY),--only '$(ONLY)') --data-dir $(or $(DATA_DIR),.)

bench-sinks: $(VENV)/.dev ## Compare the speed of writes to plain PostgreSQL and DuckDB tables with that of a release; AGAINST=commit
	$(BIN)/python tests/performance/sink_writes.py $(if $(AGAINST),--against $(AGAINST))

bench-backlog: $(VENV)/.dev ## Measure the CPU time that a pipeline needs to process a backlog; AGAINST=path compares with another checkout
	$(BIN)/python tests/performance/backlog.py $(if $(AGAINST),--against $(AGAINST))

bench-catch-up: $(VENV)/.dev ## Check that consumers of a backlog in 100 and 1,000 partitions make the bookies read little more than they get; ONLY='kafka converted native pulsar' selects consumers
	$(BIN)/python tests/performance/catch_up.py $(if $(ONLY),--only $(ONLY)) --data-dir $(or $(DATA_DIR),.)

bench-celery: $(VENV)/.dev ## Compare Celery's tasks per second with those on Debian's redis-server with appendfsync always; TASKS=5000, ONLY=mixes times short and long tasks in each pool
	$(BIN)/python -m pip install -q 'celery[redis]'
	$(BIN)/python tests/performance/celery_rate.py $(ONLY) --tasks $(or $(TASKS),5000) --data-dir $(or $(DATA_DIR),.)

bench-memory: $(VENV)/.dev ## Check the peak memory of saturated brokers and bookies against the sizing page, with fast and slow disks
	$(BIN)/python tests/performance/memory.py --data-dir $(or $(DATA_DIR),.)

bench-cold-replay: $(VENV)/.dev ## Count the disk reads that replaying a busy and a quiet topic takes; needs root
	$(BIN)/python tests/performance/cold_replay.py

bench-filters: $(VENV)/.dev ## Compare a subscription's filter with discarding messages in the consumer
	$(BIN)/python tests/performance/filters.py --data-dir $(or $(DATA_DIR),.)

bench-key-readers: $(VENV)/.dev ## Compare the broker's CPU time for 500 readers of different keys with that for one reader of the topic
	$(BIN)/python tests/performance/key_readers.py --data-dir $(or $(DATA_DIR),.)

bench-definitions: $(VENV)/.dev ## Measure applying and exporting a definitions file with 100 and 1,000 topics; TOPICS='n m' sets other numbers
	$(BIN)/python tests/performance/definitions.py $(if $(TOPICS),--topics $(TOPICS)) --data-dir $(or $(DATA_DIR),.)
