"""The protocol for handing off a shard between live brokers, and the decisions that the target makes.

The *source* is the shard's current owner, and the *target* is the broker that receives it.

    source                                        target
    SERVING                                       -
      | ReceiveShard ---------------------------->  reserves a ledger, expects the shard: EXPECTING
      | <------------- its session, the ledger      (requests for the shard wait here from now on)
    HANDING OFF  accepts nothing more; redirects
      |     clients to the target; completes its
      |     pipeline, its cursors, closes its ledgers
      |  one transaction: owner = the target's session, next epoch, the new ledger linked;
      |  compares that session and every record it changes
    HANDED OFF                                    owns it: SERVING, without recovery
      | TakeShard(handed off, consumers, state) --> serves it; queues wait for the named consumers
    -

The calls of concurrent hand-offs to one target share batches (`target_calls.py`).

A closed shard needs none of these steps, because it has no unstored messages and no clients. The source runs the
transaction that the target would run to claim it (`Ownership.transfer`), and the target opens the shard at the first
request.

Invariants:

1. Before the transaction, the owner is the source, or a broker that claims the shard after the source's lease has
   expired. After the transaction, the owner is the target, or a broker that claims the shard from the target. If the
   outcome is unknown, the record is read again (`metadata/cluster/shards.py`). Only the record determines the owner.
2. Messages that the source accepted are stored and acknowledged before the transaction. Producers send later messages
   to the target, which knows their last sequence numbers from the shard's state.
3. The transaction closes the source's ledgers, so nothing has to be fenced. The only open ledger belongs to the target
   and is empty.
4. A message is held by only one consumer. The source delivers nothing once it is HANDING OFF. The target delivers
   nothing to a queue subscription until all consumers on the source's list have reported which messages they hold,
   waiting at most RECONNECT_GRACE_S.

Crashes:

- If the target crashes before the transaction, the comparison of its session fails and the source reopens the shard. If
  the target's session has not expired yet, the transaction succeeds, and the shard is unavailable until that session
  expires. A crash after the transaction is handled like the crash of any owner.
- If the source crashes before the transaction, the target queries it after SILENCE_S, gets no response, and claims the
  shard with fencing. If the source is alive after all, it is fenced and discovers the other claim. If the source
  crashes after the transaction, the shard's record shows the target as the owner. The target reads that record when its
  watch reports the change, when a query to the source fails, or when the next request for the shard arrives.
- A request or response that is lost between the two brokers is handled like an unresponsive source: the target queries
  the source, and then reads the shard's record to find the owner.

Pure: this module does no I/O.
"""

from dataclasses import dataclass
from enum import Enum

SILENCE_S = 1.0
"""How long a target waits for the source's TakeShard request before it queries the source.

The query has the same timeout.
"""

STOP_FIRST_S = 10.0
STOP_SHARD_S = 0.05
"""Shutdown time allowed per shard. A busy host with two cores takes 0.02 s to hand off a shard."""
STOP_MAX_S = 150.0
"""Maximum shutdown time. The supervisor timeouts in deploy/ are longer."""


def stop_s_for(shards: int) -> float:
    """Returns how long a broker with this many shards to hand off may take to stop."""
    return min(STOP_FIRST_S + STOP_SHARD_S * shards, STOP_MAX_S)


class SourceResponse(Enum):
    """The source's response when asked whether it is still handing off the shard."""

    HANDING_OFF = "yes"
    NOT_HANDING_OFF = "no"
    SILENT = "no answer"


class HandOffStep(Enum):
    """The next step for a broker that expects to receive a shard."""

    WAIT = "go on waiting"
    ACCEPT = "this session should own it: read the records"
    CLAIM = "claim the shard as usual; if it has a live owner, requests are redirected to that owner"
    FENCE = "claim the shard even though its owner's session is alive"


@dataclass(slots=True)
class Expectation:
    """The target's view of a shard that another broker is about to hand off.

    Attributes:
        reported: What TakeShard reported: True if the shard was handed off, False if it stays, None if there is no
            report yet.
        recorded: Whether a watch has shown this broker as the owner.
        source: The response to the last query, or None if the source has not been queried since the last report.
    """

    reported: bool | None = None
    recorded: bool = False
    source: SourceResponse | None = None

    def next_step(self) -> HandOffStep:
        if self.reported or self.recorded:
            return HandOffStep.ACCEPT
        if self.reported is False:
            return HandOffStep.CLAIM
        match self.source:
            case SourceResponse.SILENT:
                return HandOffStep.FENCE
            case SourceResponse.NOT_HANDING_OFF:
                # Either the shard was handed off and the report was lost, or the source has restarted. The claim reads
                # the shard's record, which shows the actual owner.
                return HandOffStep.CLAIM
            case SourceResponse.HANDING_OFF | None:
                return HandOffStep.WAIT
