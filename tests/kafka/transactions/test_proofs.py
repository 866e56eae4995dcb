"""Which connection of a producer may change its transaction."""

from magnetar.kafka.transactions.proofs import PRODUCERS_MAX, Proofs

A, B = 1, 2


def test_one_repeated_mark_proves_a_connection_but_a_different_request_does_not():
    proofs = Proofs()
    assert [proofs.check("id", 0, A, marks) for marks in ("ab", "c", "bd", "e")] == [False, False, True, True]


def test_a_new_proof_cancels_the_old_proof_and_all_rejections():
    proofs = Proofs()
    assert not proofs.check("id", 0, A, "x")
    proofs.prove("id", 0, B)
    assert not proofs.check("id", 0, A, "x")
    assert proofs.check("id", 0, A, "x")
    assert not proofs.check("id", 0, B, "x")


def test_proofs_and_rejections_hold_only_in_their_scope():
    proofs = Proofs()
    proofs.prove("id", 0, A)
    assert [proofs.check("id", scope, A, "x") for scope in (1, 2, 2)] == [False, False, True]


def test_a_connection_takes_limited_memory_and_none_after_it_has_closed():
    proofs = Proofs()
    for key in range(PRODUCERS_MAX + 5):
        proofs.check(key, 0, A, "x")
    proofs.prove(10, 0, B)
    assert len(proofs) == PRODUCERS_MAX
    proofs.closed(A)
    assert len(proofs) == 1
    assert proofs.check(10, 0, B, "y")
