"""The checks of a release, in the order in which they are considered.

The minutes were measured on two cores of an AMD EPYC, mostly beside other checks. Correct them from the table in the
last release's commit. The cores are estimates, because those in the table can omit forked servers.
The order keeps both cores busy, so look at the total of a dry run after you change it.

A test that has a small and a large size runs only in the large one. The client's tests run again with tracing and
with the lowest libraries, and the mirror's tests on the newest PostgreSQL, because those can differ.
"""

from release.schedule import CORES, Check

INCLUDED = {"suite-kafka-differential", "suite-spark-flink"}
"""The suites that are a part of another."""

HOUR_OF_CUTS = "tests/cluster/test_hour_of_cuts.py"
SCHEDULED = "tests/cluster/test_scheduled.py"
KAFKA_MOVES = "tests/cluster/test_kafka_moves.py"
RESULTS_IN_TABLES = "tests/cluster/test_results_in_tables.py"
SPLITS = "tests/cluster/test_splits.py"
CLUSTER_SUITES = ("tests/cluster/test_kubernetes.py", "tests/cluster/test_packaging.py")
IN_OTHER_CHECKS = (
    "tests/cluster",
    "tests/kafka/clients",
    "tests/bookie/storage/test_filled_disk.py",
    "tests/compat/test_running_queries_of_93672703.py",
    "tests/pipelines/sql/test_messy_columns.py",
    "tests/pipelines/sql/test_subqueries.py",
)
"""The tests of `test-all` that `cluster-test` or a suite runs too."""


def select(markers: str, *without: str) -> str:
    """Returns the variable that limits a target to the tests with these markers, outside these files and folders."""
    return f"""SELECT="-m '{markers}' {" ".join(f"--ignore={path}" for path in without)}" """


def cluster_tests(markers: str, *without: str) -> str:
    return f"cluster-test {select(f'{markers} and not full_size', *CLUSTER_SUITES, *without)}"


def alone(name: str, minutes: float, make: str = "") -> Check:
    """Returns a check that measures time or memory."""
    return Check(name, minutes, CORES, make, group=name)


INSTALLATION = alone("shared-tools", 4)
"""It comes first in each run."""

CHECKS = (
    Check("test-all", 48, 2.0, f"test-all {select('not full_size', *IN_OTHER_CHECKS)}"),
    Check("sim", 33, 2.0, "sim SEEDS=500"),  # It starts at a random seed, which its log names.
    Check("suite-kafka-clients", 86, 0.7),
    Check("suite-migrations", 63, 0.9),
    Check("suite-disks", 40, 0.2),
    Check("suite-planted", 3, 1.5),
    Check("test-other-python", 2, 1.5),
    Check("suite-extras", 4, 1.5),
    Check("check", 1, 1.0),
    Check("demo", 1, 1.2),
    Check("suite-packaging", 12, 0.6),
    Check("test-lowest", 2, 1.8),
    Check("suite-random-queries", 30, 1.0),
    Check("cluster-light-long", 37, 0.7, cluster_tests("together and long", RESULTS_IN_TABLES)),
    Check("cluster-light", 12, 0.6, cluster_tests("together and not long")),
    Check("suite-pulsar-admin", 1, 0.8),
    Check("results-in-tables", 15, 0.2, f"cluster-test ONLY={RESULTS_IN_TABLES}"),
    Check("suite-lake-engines", 5, 1.3),
    Check("suite-fuzz", 21, 1.0),
    Check("suite-full-size", 30, 1.0, f"suite-full-size {select('full_size', HOUR_OF_CUTS, SCHEDULED, KAFKA_MOVES)}"),
    Check("suite-celery-programs", 5, 0.6),
    Check("suite-gateway-clients", 11, 0.8),
    Check("suite-kubernetes", 26, 0.5),
    Check("dist", 1, 0.6),
    Check("suite-seaweedfs", 1, 0.5),
    Check("suite-celery", 5, 0.8, "suite-celery ONLY='not memory'"),
    Check("suite-pulsar-clients", 5, 1.0),
    Check("suite-windows", 2, 0.8),
    Check("suite-mirror", 3, 1.0),
    Check("suite-geo-roles", 6, 0.9),
    Check("suite-pulsar-differential", 8, 0.3),
    Check("docs", 1, 1.0),
    alone("bench-check", 1),
    alone("cluster-timed", 11, cluster_tests("not together and not long")),
    alone("cluster-timed-long", 49, cluster_tests("not together and long", SPLITS)),
    alone("cluster-splits", 43, f"{cluster_tests('not together and long')} ONLY={SPLITS}"),
    alone("kafka-moves", 6, f"suite-full-size ONLY={KAFKA_MOVES}"),
    alone("celery-memory", 1, "suite-celery ONLY=memory"),
    alone("suite-soak", 68, "suite-soak TOPICS=500"),
    # Both last an hour by the clock, and limit the memory of their own brokers. They leave no room for a third.
    Check("hour-of-cuts", 61, 0.8, f"suite-full-size ONLY={HOUR_OF_CUTS}", group="hour"),
    Check("scheduled-million", 64, 0.9, f"suite-full-size ONLY={SCHEDULED}", group="hour"),
)
