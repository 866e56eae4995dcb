"""Tests that run side by side never get the same port for their servers."""

from concurrent.futures import ThreadPoolExecutor

from testing.ports import SPARE, free_ports


def test_a_port_is_not_handed_out_again_before_its_server_has_started():
    with ThreadPoolExecutor(4) as threads:  # The lock belongs to an open file, so threads compete like processes.
        firsts = [ports[0] for ports in threads.map(free_ports, [2] * 100)]
    taken = [first + offset for first in firsts for offset in range(2 + SPARE)]
    assert len(set(taken)) == len(taken)
