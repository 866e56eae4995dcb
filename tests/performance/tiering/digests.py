"""Summarizes messages for comparison. As a program, it reads a topic with the client on Python's path."""

import json
import sys
import zlib
from collections.abc import Iterable

from magnetar.client import EARLIEST, LATEST
from magnetar.client.sync import connect


class Digest(dict[str, list[int]]):
    """For each key, the number of messages and a checksum of their payloads that depends on their order."""

    def add(self, keys: Iterable[str], payloads: Iterable[bytes]) -> None:
        for key, payload in zip(keys, payloads, strict=True):
            count, checksum = self.get(key, (0, 0))
            self[key] = [count + 1, zlib.crc32(payload, checksum)]


if __name__ == "__main__":
    digest = Digest()
    with connect(sys.argv[1], timeout=120) as client, client.reader(sys.argv[2], start=EARLIEST, stop=LATEST) as reader:
        for batch in reader.batches():
            digest.add(batch.keys, batch.payloads)
    print(json.dumps(digest))
