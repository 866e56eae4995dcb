"""Which sequences a producer may send."""

import pytest

from magnetar.client._producer.sequences import Numbering
from magnetar.client.errors import InvalidArgument


@pytest.fixture
def numbering() -> Numbering:
    numbering = Numbering()
    numbering.send(10, 5)
    numbering.send(20, 5)
    return numbering


@pytest.mark.parametrize(("first", "count"), [(10, 5), (12, 2), (20, 9), (24, 1), (25, 1), (30, 3), (0, 12)])
def test_repetitions_and_what_follows_may_be_sent(numbering: Numbering, first: int, count: int) -> None:
    numbering.send(first, count)


@pytest.mark.parametrize(("first", "count", "left_out"), [(15, 1, 15), (12, 20, 15), (18, 4, 18), (0, 16, 15)])
def test_what_was_left_out_is_refused(numbering: Numbering, first: int, count: int, left_out: int) -> None:
    with pytest.raises(InvalidArgument, match=f"sequence=`{left_out}` last_sequence=`24`"):
        numbering.send(first, count)
    numbering.send(25)


def test_what_was_cancelled_comes_before_what_is_higher(numbering: Numbering) -> None:
    numbering.cancelled(12)  # A repetition: nothing is missing.
    numbering.cancelled(25)
    numbering.cancelled(27)
    numbering.send(10)
    with pytest.raises(InvalidArgument, match="sequence=`26` cancelled_sequence=`25`"):
        numbering.send(26)
    numbering.send(25, 2)
    with pytest.raises(InvalidArgument, match="cancelled_sequence=`27`"):
        numbering.send(28)
    numbering.send(27, 5)
    numbering.send(40)
