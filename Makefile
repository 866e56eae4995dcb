# Run `make` to list the targets. CI runs the same targets.
PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= python$(PYTHON_VERSION)
VENV := .venv
BIN := $(VENV)/bin
PROTO_VENV := .venv-proto
OTHER_VENV := .venv-other
LOWEST_VENV := .venv-lowest
NEWEST_PYTHON := 3.15
# The tests start hundreds of processes. Without cached bytecode, each process would compile all modules.
unexport PYTHONDONTWRITEBYTECODE
# With REPORTS=folder, each run of pytest writes the result and the duration of every test to a file there.
JUNIT = $(if $(REPORTS),--junitxml='$(REPORTS)'/$@-$$$$.xml)
# Use more workers than there are cores (two), because many tests wait for processes and timeouts.
PYTEST = $(BIN)/python -m pytest -n 4 --dist worksteal --durations 10 $(JUNIT)
PROTO_FILES := $(wildcard proto/magnetar/v1/*.proto proto/magnetar/api/v1/*.proto proto/magnetar/etcd/*.proto proto/magnetar/wire/pulsar/*.proto)

.DEFAULT_GOAL := help
# Prints the documented targets of file $(3) that begin with $(1), and replaces that prefix with $(2).
LIST = sed -nE 's/^$(1)([a-z-]+):.*\#\# /\1 /p' $(3) | while read -r name text; do printf '  $(2)%-18s %s\n' "$$name" "$$text"; done

include tests/performance/benchmarks.mk tests/performance/figures.mk tests/suites.mk
.PHONY: $(shell sed -nE 's/^([a-z][a-z -]*):.*/\1/p' $(MAKEFILE_LIST))

help: ## List the targets
	@$(call LIST,,make ,Makefile)

demo: $(VENV)/.server ## Publish real flights, split shards, kill the server, and check every message
	$(BIN)/python tests/demo.py

docs: $(VENV)/.dev ## Build the manual as a site in build/site
	PYTHONPATH=tests $(BIN)/python -m mkdocs build --strict

references: $(VENV)/.dev ## Generate the manual's pages of subcommands, settings, metrics and alerts
	PYTHONPATH=tests $(BIN)/python docs/site/tables.py

screenshots: $(VENV)/.dev ## Take the README's screenshot of the console
	PYTHONPATH=tests $(BIN)/python tests/screenshots.py

test: $(VENV)/.test ## Run the unit tests; needs only Python
	$(PYTEST) -n 3 --tier unit --max-warnings 0

test-integration: $(VENV)/.dev etcd ## Run the tests that are slow or start servers
	$(PYTEST) --tier integration -m "not long"

test-system: $(VENV)/.dev etcd helm minio postgresql ## Run the tests that need root or other programs
	$(PYTEST) --tier system -m "not long"

# In one run, the workers collect the tests only once, and are idle only at the very end.
test-integration-and-system: $(VENV)/.dev etcd helm minio postgresql
	$(PYTEST) --tier integration --tier system -m "not long"

# With SELECT, which has options for pytest, the release check leaves out the tests that another check runs.
test-all: $(VENV)/.dev etcd helm minio postgresql ## Run all three tiers of tests, with their long variations
	$(PYTEST) $(SELECT)
	$(PYTEST) -n 2 -p testing.traced -m "not slow and not process" tests/client

test-full: ## Run what CI runs and the long tests, but no suite; takes hours
	$(MAKE) --keep-going -j 1 check docs dist demo test-all test-other-python test-lowest sim bench-check cluster-test

release-check: ## Run test-full and every suite, or continue that; DRY_RUN=1, WITHIN=minutes, RESULTS=folder, ONLY=checks, SINCE=commit
	@PYTHONPATH=tests $(PYTHON) -m release.run $(addprefix --only=,$(ONLY)) $(addprefix --since=,$(SINCE)) \
		$(addprefix --within=,$(WITHIN)) $(if $(RESULTS),--results='$(RESULTS)') $(if $(DRY_RUN),--dry-run)

# The release check installs these first, because checks that run at the same time share them.
shared-tools: $(VENV)/.dev $(VENV)/.fuzz etcd helm minio postgresql

test-fast: test

test-delayed: $(VENV)/.dev etcd helm minio postgresql ## Run the tests with random delays; SEED=x, ONLY=tests
	$(BIN)/python -m pytest -n 10 --dist worksteal -p testing.delays --delays $(or $(SEED),$(shell date +%s)) $(ONLY)

# The servers cannot run on the newest Python, because rocksdict has no build for it.
test-other-python: $(VENV)/.server $(OTHER_VENV)/.ready ## Check the client and the command line on the newest Python
	$(BIN)/python tests/platforms/other_python.py $(OTHER_VENV)/bin/python

# Old versions of fastavro treat an Avro duration as 12 bytes, so the tests of durations do not apply.
test-lowest: $(LOWEST_VENV)/.ready ## Test with the lowest version of each library; ONLY=tests
	$(LOWEST_VENV)/bin/python -m pytest -n 2 -m 'not slow and not system' -k 'not durations_of_avro' $(or $(ONLY),$(addprefix tests/, \
		wire layout/test_commands.py client/schema client/test_testing.py schema_registry http_api pipelines/model pipelines/sql pipelines/sinks \
		broker/with_clients/test_periodic.py broker/with_clients/test_tracing.py end_to_end/test_taskiq.py gateway/test_http.py gateway/test_grpc.py))

cluster-test: $(VENV)/.dev etcd ## Test real processes with kills, partitions and full disks; ONLY=tests
	$(BIN)/python -m pytest -s --durations 20 $(JUNIT) $(or $(ONLY),tests/cluster) $(SELECT)

sim: $(VENV)/.dev ## Simulate clusters with faults; SEEDS=n, WITH=geo,tiers, or SEED=x to repeat one
	$(BIN)/python tests/simulation/run.py --with '$(WITH)' $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),100) $(if $(FIRST),--first $(FIRST)))

sim-tiers sim-compaction sim-transactions sim-geo:
	$(MAKE) sim WITH=$(patsubst %s,%,$(@:sim-%=%))-drills

sim-pipelines:
	$(MAKE) sim WITH=pipelines

soak: ROUNDS ?= 10
soak: $(VENV)/.dev etcd ## Run one cluster for an hour, then repeat the cluster tests and the simulator for hours
	$(MAKE) suite-soak
	for round in $$(seq $(ROUNDS)); do $(BIN)/python -m pytest tests/cluster -s || exit 1; done
	$(BIN)/python tests/simulation/run.py --seeds 10000 --brief
	$(BIN)/python tests/simulation/run.py --with races --seeds 1000 --brief
	$(MAKE) suite-planted

bench: bench-$(or $(NAME),goals) ## Run the benchmark NAME=x; NAME=list lists them

suite: suite-$(or $(NAME),list) ## Run the long test suite NAME=x; NAME=list lists them

check: $(VENV)/.dev proto-check deploy-check ## Run the linters, and check types, import rules and generated files
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/buf lint
	$(BIN)/lint-imports

deploy-check: $(VENV)/.dev helm $(VENV)/actionlint/bin/actionlint ## Lint the files in deploy/ and the CI workflows
	$(VENV)/actionlint/bin/actionlint .github/workflows/*.yaml
	$(BIN)/yamllint --strict --config-file deploy/yamllint.yaml deploy
	$(BIN)/check-jsonschema --builtin-schema vendor.compose-spec deploy/compose.yaml deploy/compose.pipeline.yaml
	deploy/systemd/verify.sh
	PYTHONPATH=tests $(BIN)/python -m testing.helm

dist: $(VENV)/.dev helm ## Build and check the source archive, the wheel and the chart in dist/
	$(BIN)/python tests/dist.py

proto: $(PROTO_VENV)/.ready ## Generate the protobuf stubs
	$(PROTO_VENV)/bin/python -m grpc_tools.protoc -Iproto --python_out=proto --pyi_out=proto $(PROTO_FILES)

# Checks that the protobuf stubs match their .proto files.
proto-check: $(PROTO_VENV)/.ready
	@out=$$(mktemp -d) && $(PROTO_VENV)/bin/python -m grpc_tools.protoc -Iproto --python_out=$$out --pyi_out=$$out $(PROTO_FILES) \
		&& for f in $$(cd $$out && find magnetar -type f); do cmp -s $$out/$$f proto/$$f || { echo "proto/$$f is stale: run make proto"; exit 1; }; done; \
		status=$$?; rm -rf $$out; exit $$status

kafka-tables: $(VENV)/.dev ## Generate the tables of Kafka's protocol; needs Maven
	@folder=$$(mktemp -d) && mvn -q dependency:copy -Dartifact=org.apache.kafka:kafka-clients:4.4.0 -DoutputDirectory=$$folder \
		&& $(BIN)/python proto/kafka_tables.py $$folder/kafka-clients-4.4.0.jar > $$folder/tables.py \
		&& $(BIN)/ruff format -q --line-length 120 $$folder/tables.py && cp $$folder/tables.py proto/magnetar/wire/kafka/tables.py; \
		status=$$?; rm -rf $$folder; exit $$status

clean: ## Remove virtual environments and caches
	rm -rf $(VENV) $(PROTO_VENV) $(OTHER_VENV) $(LOWEST_VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis

# Some tests run as another user, who cannot follow a link through a home directory. So this uses Python's real path.
$(VENV)/bin/python:
	@$(PYTHON) --version 2>/dev/null | grep -qF 'Python $(PYTHON_VERSION).' \
		|| { echo "Magnetar's servers need Python $(PYTHON_VERSION): install it, or set PYTHON=/path/to/python$(PYTHON_VERSION)"; exit 1; }
	@$(PYTHON) -c 'import venv, ensurepip' 2>/dev/null \
		|| { echo "this Python cannot make virtual environments: install the package python$(PYTHON_VERSION)-venv"; exit 1; }
	"$$($(PYTHON) -c 'import os, sys; print(os.path.realpath(sys._base_executable))')" -m venv $(VENV)

$(VENV)/.server: pyproject.toml | $(VENV)/bin/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[server]'
	@touch $@

$(VENV)/.test: pyproject.toml | $(VENV)/bin/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[server,schemas,test]'
	@touch $@ $(VENV)/.server

$(VENV)/.dev: pyproject.toml | $(VENV)/bin/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[server,dev]'
	@touch $@ $(VENV)/.server $(VENV)/.test

$(VENV)/.fuzz: $(VENV)/.dev
	$(BIN)/python -m pip install --quiet --disable-pip-version-check 'atheris>=3,<4'
	@touch $@

# Builds etcd and etcdctl from their Go modules, because Debian and conda-forge have only versions that are too old.
ETCD_VERSION := 3.5.36
GO := $(or $(shell command -v go),$(CURDIR)/$(VENV)/go/bin/go)
etcd: $(VENV)/etcd-$(ETCD_VERSION)/.ready

$(VENV)/etcd-$(ETCD_VERSION)/.ready: | $(VENV)/bin/python $(GO)
	mkdir -p $(@D) && cd $(@D) && echo 'module etcd' >go.mod && export CGO_ENABLED=0 \
		&& $(GO) get go.etcd.io/etcd/server/v3@v$(ETCD_VERSION) go.etcd.io/etcd/etcdctl/v3@v$(ETCD_VERSION) \
		&& $(GO) build -o bin/etcd go.etcd.io/etcd/server/v3 && $(GO) build -o bin/etcdctl go.etcd.io/etcd/etcdctl/v3
	ln -sf $(CURDIR)/$(@D)/bin/* $(BIN)
	@touch $@

$(CURDIR)/$(VENV)/go/bin/go: | $(VENV)/bin/python
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/go --channel conda-forge go-nocgo

# Installs Helm from conda-forge, unless it is on the PATH.
helm: $(if $(shell command -v helm),,$(VENV)/helm/bin/helm)

$(VENV)/helm/bin/helm: | $(VENV)/bin/python
	@command -v micromamba >/dev/null || { echo "Helm is missing: put helm on the PATH, or install micromamba to download it"; exit 1; }
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/helm --channel conda-forge kubernetes-helm=4

$(VENV)/actionlint/bin/actionlint: | $(VENV)/bin/python
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/actionlint --channel conda-forge actionlint

# Installs MinIO from conda-forge, unless it is on the PATH.
minio: $(if $(shell command -v minio),,$(VENV)/minio/bin/minio)

$(VENV)/minio/bin/minio: | $(VENV)/bin/python
	@command -v micromamba >/dev/null || { echo "MinIO is missing: put minio on the PATH, or install micromamba to download it"; exit 1; }
	micromamba create --quiet --yes --prefix $(CURDIR)/$(VENV)/minio --channel conda-forge 'minio-server>=2025.01.20'

# Installs the newest PostgreSQL from conda-forge. It runs as the user postgres, who may be unable to read this folder.
export NEWEST_POSTGRES ?= /opt/magnetar-tests/postgresql
postgresql: $(NEWEST_POSTGRES)/bin/postgres

$(NEWEST_POSTGRES)/bin/postgres:
	umask 022 && micromamba create --quiet --yes --prefix $(NEWEST_POSTGRES) --channel conda-forge 'postgresql>=18'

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
	$(OTHER_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --only-binary :all: -e . pytest
	@touch $@

# Pinned to a version whose stubs work with protobuf 6 and 7, so that the client can be installed with either.
$(PROTO_VENV)/.ready: | $(VENV)/bin/python
	$(PYTHON) -m venv $(PROTO_VENV)
	$(PROTO_VENV)/bin/python -m pip install --quiet --disable-pip-version-check 'grpcio-tools==1.76.0'
	@touch $@
