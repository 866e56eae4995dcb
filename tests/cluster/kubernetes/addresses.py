"""Gives pods their IP addresses as a cloud does: a new pod never has its predecessor's."""

import subprocess
from itertools import count

SILENCE = "table inet gone { chain input { type filter hook input priority 0; policy drop; }; }"


class PodAddresses:
    """A released address drops all packets. Every second pod reuses the one that another pod has released last."""

    def __init__(self, network):
        self._network, self._numbers = network, count()
        self._released = {}

    def assign(self, pod):
        """Returns the name of a host in the network."""
        number = next(self._numbers)
        reusable = [host for host, former in self._released.items() if former != pod]
        if number % 2 and reusable:
            del self._released[host := reusable[-1]]
            subprocess.run([*self._network.inside(host), "nft", "delete table inet gone"], check=True)
        else:
            self._network.add(host := f"pod{number}")
        return host

    def release(self, host, pod):
        subprocess.run([*self._network.inside(host), "nft", SILENCE], check=True)
        self._released[host] = pod
