"""The long-lived cluster test notices each way in which a message can go wrong."""

import pytest
from soak.accounting import KEYS, Account, key_of


@pytest.fixture
def problems() -> list[str]:
    return []


@pytest.fixture
def account(problems: list[str]) -> Account:
    account = Account("t", ["a", "b"], lambda kind, details: problems.append(kind))
    account.send(2 * KEYS)
    return account


def deliver(account: Account, *numbers: int, to: str = "a") -> None:
    for number in numbers:
        account.receive(to, account.row(number), key_of(number), f"1:{number}")


def test_redeliveries_unknown_outcomes_and_the_order_between_keys_are_no_problems(account, problems) -> None:
    account.confirm([0, 1])
    deliver(account, 1, 0, KEYS, 0)
    deliver(account, 0, 1, to="b")
    account.expect(account.sent)
    assert (problems, account.redelivered) == ([], 1)


def test_a_confirmed_message_is_lost_if_one_subscription_lacks_it_when_it_is_due(account, problems) -> None:
    account.confirm([3])
    deliver(account, 3)
    account.expect(3)
    assert problems == []
    account.expect(4)
    assert problems == ["lost in t/b"]


def test_a_message_that_was_not_sent_is_invented(account, problems) -> None:
    deliver(account, account.sent)
    assert problems == ["invented in t/a"]


def test_another_value_or_key_is_a_change(account, problems) -> None:
    account.receive("a", account.row(0) | {"text": ""}, key_of(0), "1:0")
    account.receive("b", account.row(0), None, "1:0")
    assert problems == ["changed in t/a", "changed in t/b"]


def test_a_second_id_is_a_duplicate(account, problems) -> None:
    deliver(account, 0)
    account.receive("a", account.row(0), key_of(0), "2:0")
    assert problems == ["duplicated in t/a"]


def test_a_message_must_not_overtake_its_key(account, problems) -> None:
    deliver(account, KEYS, 0)
    assert problems == ["reordered in t/a"]


def test_a_withdrawn_message_must_arrive_neither_before_nor_afterwards(account, problems) -> None:
    deliver(account, 0)
    account.withdraw([0])
    deliver(account, 0, to="b")
    assert problems == ["withdrawn in t/a", "withdrawn in t/b"]


def test_an_acknowledged_message_must_not_come_again(account, problems) -> None:
    deliver(account, 0)
    account.acked("a", [account.row(0)])
    deliver(account, 0)
    assert problems == ["undone in t/a"]
