# The commands behind docs/reference/performance.md. benchmarks.md lists how long each takes.
# An output is kept once its commands have succeeded, so a second run at the same commit continues with the others.

FIGURES := programs relay celery fleet large-messages throughput filling replacement replay rebuild cuts pauses topics \
	catch-up scaling cost relief slow reads even-filling placement kafka jobs
FIGURES_DIR ?= build/figures/$(shell git rev-parse --short HEAD 2>/dev/null)
# Runs make once for each value in $(1), which is $$x in its arguments $(2).
FOR_EACH = for x in $(1); do $(MAKE) $(2) || exit; done

FIGURE_programs = $(MAKE) bench-programs ONLY=readme
FIGURE_relay = $(MAKE) bench-relay
FIGURE_celery = $(MAKE) bench-celery TASKS=2000
FIGURE_fleet = $(MAKE) suite-celery ONLY=fleet
FIGURE_large-messages = $(MAKE) cluster-test ONLY='tests/cluster/test_large_messages.py -k "fifty and kafka"'
FIGURE_throughput = $(MAKE) bench-goals QUICK=1
FIGURE_filling = for ledgers in 100 2000; do \
	$(call FOR_EACH,200 1000 16000 500000,bench-filling OPTIONS="--entry-bytes $$x --ledgers $$ledgers"); done
FIGURE_replacement = $(call FOR_EACH,1 2 3,bench-replacement)
FIGURE_replay = $(MAKE) bench-replay
FIGURE_rebuild = $(MAKE) bench-rebuild
FIGURE_cuts = $(MAKE) bench-cuts SPLITS=200
FIGURE_pauses = $(call FOR_EACH,20 1000 2000,bench-pauses ONLY="many-topics --topics $$x")
FIGURE_topics = $(MAKE) bench-topics TOPICS=10000
FIGURE_catch-up = $(MAKE) bench-catch-up
FIGURE_scaling = $(MAKE) bench-scaling
FIGURE_cost = $(call FOR_EACH,1 2 3,bench-more-bookies RUN=cost)
FIGURE_relief = $(call FOR_EACH,'' '--brokers 3' --tls '--client kafka' '--client pulsar',bench-more-bookies RUN="relief $$x")
FIGURE_slow = $(MAKE) bench-more-bookies RUN=slow
FIGURE_reads = $(MAKE) bench-more-bookies RUN=reads
FIGURE_even-filling = $(MAKE) bench-more-bookies RUN=filling
FIGURE_placement = $(MAKE) bench-placement
FIGURE_kafka = $(MAKE) bench-peers ONLY=confluent-kafka
FIGURE_jobs = $(MAKE) bench-jobs OPTIONS='--peers nats --rates 50'

$(FIGURES_DIR)/%.txt:
	$(if $(FIGURE_$*),,$(error there is no figure '$*'; tests/performance/figures.mk lists them))
	@mkdir -p $(@D) && echo "$$(date +%H:%M) measuring $*; its output goes to $(@:.txt=.part)"
	@($(FIGURE_$*)) >$(@:.txt=.part) 2>&1 && mv $(@:.txt=.part) $@
