"""The hand-off of a shard between living brokers: the protocol, and the decisions of its target. Pure.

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

A closed shard needs none of this: there are no unstored messages and no clients. The source makes the transaction that
the target's claim would be (`Ownership.transfer`), and the target opens the shard at the first request.

Invariants:

1. Before the transaction the source owns the shard, or the broker that claims it after the source's lease has ended.
   After the transaction it is the target, or the broker that claims it from there. An unknown outcome is read again
   (`metadata/cluster/shards.py`). Only the record names the owner.
2. Messages that the source accepted are stored and answered before the transaction. Producers send later ones to the
   target, which knows their last sequences from the state that the shard carries.
3. The source's ledgers are closed in that transaction, so nothing has to be fenced. The only open ledger is the
   target's, and empty.
4. One consumer holds a message: from HANDING OFF on the source delivers nothing, and the target delivers nothing of a
   queue until all consumers that the source named have reported what they hold, for RECONNECT_GRACE_S at most.

Crashes:

- The target before the transaction: the transaction fails on its session, and the source opens the shard again. If the
  target's session outlives it, the shard waits for its lease. After the transaction: like any owner that crashes.
- The source before the transaction: the target asks it after SILENCE_S, gets no answer, and claims with fencing. A
  source that is alive after all is fenced and finds the other claim. After the transaction: the record names the
  target, which learns it from its watch, when it asks the source in vain, or with the next request for the shard.
- A lost message between them is like silence: the target asks, and the records decide.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

SILENCE_S = 1.0
"""How long a target waits for a report on an expected shard before it asks the source, and then for the answer."""

STOP_FIRST_S = 10.0
STOP_SHARD_S = 0.05
"""A busy host of two cores takes 0.02 s to hand a shard off."""
STOP_MAX_S = 150.0
"""The supervisors' limits in deploy/ are longer."""


def stop_s_for(shards: int) -> float:
    """How long a broker may take to stop that has so many shards to hand off."""
    return min(STOP_FIRST_S + STOP_SHARD_S * shards, STOP_MAX_S)


class SourceResponse(Enum):
    """What the source answered when it was asked whether it still hands the shard off."""

    HANDING_OFF = "yes"
    NOT_HANDING_OFF = "no"
    SILENT = "no answer"


class HandOffStep(Enum):
    """What a target that expects a shard does next."""

    WAIT = "go on waiting"
    ACCEPT = "this session should own it: read the records"
    CLAIM = "claim it like any other shard: it has no living owner, or requests are redirected to that one"
    FENCE = "claim it from its owner, although that one's session is alive"


@dataclass(slots=True)
class Expectation:
    """A shard that another broker is about to hand off, as its target sees it.

    reported  by TakeShard: it was handed off, or it stays; None = no report yet
    recorded  a watch showed this broker as the owner
    source    the answer to the last question; None = the source was not asked since the last report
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
                # It was handed off and the report was lost, or the source has restarted: the records decide.
                return HandOffStep.CLAIM
            case SourceResponse.HANDING_OFF | None:
                return HandOffStep.WAIT
