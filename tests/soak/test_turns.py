"""The long-lived cluster test notices when a fair queue starves a small tenant, and only then."""

import pytest
from soak.turns import AHEAD_MAX, Turns


@pytest.mark.parametrize(("ahead", "reports"), [(AHEAD_MAX, 0), (AHEAD_MAX + 1, 1), (3 * AHEAD_MAX, 1)])
def test_only_the_jobs_between_the_confirmation_and_the_start_count(ahead: int, reports: int) -> None:
    problems = []
    turns = Turns(lambda kind, details: problems.append(kind))
    for event, large_jobs in ((turns.sending, 100), (turns.confirmed, ahead), (turns.small_started, 100)):
        event("job")
        for _ in range(large_jobs):
            turns.large_started()
    assert (problems, turns.most_ahead) == (["a small tenant starved"] * reports, ahead)


def test_a_job_that_starts_before_its_confirmation_arrives_does_not_wait() -> None:
    turns = Turns(pytest.fail)
    for event in (turns.sending, turns.small_started, turns.confirmed):
        event("job")
    turns.large_started()
    assert turns.most_ahead == 0
