"""Running queries continue from the state that commit 93672703 computed. That commit runs this file as a program."""

import os
import pickle
import random
import subprocess
import sys

import pytest

from magnetar.pipelines import Pipeline
from magnetar.pipelines._state.store import PipelineState
from testing.released_version import REPOSITORY, released_environment
from testing.running_queries import APPENDED, QUERIES, Reference, Run, generated_messages, pipeline_of

NAMES = QUERIES if int(os.environ.get("EXAMPLES_FACTOR", "1")) > 1 else ("join", "three-sides", "winners")
STEPS = {name: QUERIES[name] for name in NAMES} | {
    # The equality in WHERE must not become a part of the stored join key.
    "filtered": ("SELECT count(*) FROM lots JOIN bids ON id = lot, unnest(tags) WHERE who = kind", None)
}
GROUPS = generated_messages(random.Random(1), 14)
DOCUMENTS = [(None, {"k": 1.0}), (None, {"k": {"b": 1, "a": 2}})]


def runs():
    documents = Pipeline("documents")
    documents.stream("s", columns={"k": "JSON"})
    documents.sql("SELECT k, count(*) AS n FROM s GROUP BY k", to="out")
    return Run(pipeline_of(STEPS)), Run(documents)


def send(run, documents, groups):
    documents.handle("s", DOCUMENTS)
    for group in groups:
        assert run.handle(*group) == []


@pytest.mark.system
def test_results_continue_as_if_one_version_had_read_all_rows(tmp_path):
    environment = os.environ | released_environment(tmp_path, "93672703")
    environment["PYTHONPATH"] += f"{os.pathsep}{REPOSITORY / 'tests'}"
    stored = pickle.loads(subprocess.check_output([sys.executable, __file__, tmp_path], env=environment))
    (run, documents), reference = runs(), Reference()
    for one, (rows, results) in zip((run, documents), stored, strict=True):
        one.state, one.results = PipelineState(), results
        for row in rows:
            one.state.put(*row)
        one.start()
    send(run, documents, GROUPS[7:])
    for group in GROUPS:
        reference.add(*group)
    for name, (query, _) in STEPS.items():
        assert run.rows(name, appended=name in APPENDED) == reference.rows(query), name
    assert documents.rows("out") == {(1, 2): 1, ((1, 2), 2): 1}


if __name__ == "__main__":
    assert sys.modules[Pipeline.__module__].__file__.startswith(sys.argv[1])
    send(*(started := runs()), GROUPS[:7])
    states = [[(space, *row) for space in one.state.spaces for row in one.state.rows(space).items()] for one in started]
    pickle.dump([(rows, one.results) for rows, one in zip(states, started, strict=True)], sys.stdout.buffer)
