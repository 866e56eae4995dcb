"""Proves that the database still has the history that the topics were filled from.

A database that is restored from a copy of its disk keeps its identity, its timeline and its slot, and soon reuses the
positions of the transactions that it has lost. Only the content of the log shows the difference.

The mirror therefore knows a landmark: a transaction that is not older than anything in the topics. If the slot has
passed the landmark, the mirror has confirmed it to this very database. Otherwise the slot still has that part of the
log, and the mirror reads it again. If the landmark is there, so is everything before it.

A slot that was dropped and created again can also have passed the landmark. Its position gives it away, because the
mirror stores each position that it confirms after the landmark.
"""

from magnetar.pipelines._mirror.pgoutput import Begin, Commit, Token, parse
from magnetar.pipelines._mirror.replication import STATUS_S, ChangeStream
from magnetar.pipelines._mirror.state import Landmark

SLOT_LSNS_MAX = 64
"""When the state has this many positions of the slot, the mirror logs a new landmark, which makes them unnecessary."""


async def finds(stream: ChangeStream, landmark: Landmark) -> bool:
    """Returns whether a stream that starts at a landmark has it. The log must extend beyond the landmark."""
    while True:
        for message in await stream.receive(STATUS_S):
            match parse(message) if isinstance(message, bytes) else message:
                case Begin() as begin if Landmark.of(begin) == landmark:
                    return True
                case Token(content) if content == landmark.content.encode():
                    return True
                case Commit(lsn) | int(lsn) if lsn > landmark.lsn_max:
                    return False
