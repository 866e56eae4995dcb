"""The pause and the limits of a subscription, which are part of its record."""

from dataclasses import asdict, dataclass, replace

from magnetar.v1 import metadata_pb2

EXTENSION_US_MIN = 1_000_000
"""A pause is not extended by less than this, so that many workers that pause at the same time cause one write."""


@dataclass(frozen=True, slots=True)
class DeliveryControls:
    """The fields are described in `metadata.proto`."""

    changes: int = 0
    paused_us: int = 0
    paused_until_us: int = 0
    paused_by: str = ""
    rate_per_s: float = 0.0
    concurrency: int = 0
    fair: bool = False
    per_key: int = 0

    @property
    def is_fair(self) -> bool:
        return self.fair or self.per_key > 0

    @property
    def needs_queue(self) -> bool:
        """Whether a stream would ignore some of the limits."""
        return self.concurrency > 0 or self.is_fair

    @property
    def is_limited(self) -> bool:
        return self.rate_per_s > 0 or self.needs_queue

    def is_paused(self, now_us: int) -> bool:
        return self.paused_us != 0 and not 0 < self.paused_until_us <= now_us

    def at(self, now_us: int) -> DeliveryControls:
        """Returns the controls without a pause that has ended."""
        return self if self.is_paused(now_us) else replace(self, paused_us=0, paused_until_us=0, paused_by="")

    def paused(self, by: str, now_us: int, duration_us: int, *, only_extends: bool = False) -> DeliveryControls:
        """Returns the controls with a pause that lasts for `duration_us`, or until it is ended if that is 0."""
        until_us, is_paused = duration_us and now_us + duration_us, self.is_paused(now_us)
        if is_paused and only_extends:
            ends_later = not self.paused_until_us or 0 < until_us < self.paused_until_us + EXTENSION_US_MIN
            if ends_later:
                return self
        began_us = self.paused_us if is_paused else now_us
        return self.followed_by(replace(self, paused_us=began_us, paused_until_us=until_us, paused_by=by))

    def resumed(self) -> DeliveryControls:
        return self.followed_by(replace(self, paused_us=0, paused_until_us=0, paused_by=""))

    def limited(
        self, rate_per_s: float | None, concurrency: int | None, fair: bool | None = None, per_key: int | None = None
    ) -> DeliveryControls:
        """Returns the controls with other limits. None keeps a limit, and 0 removes it.

        A limit per key makes the queue fair, and the queue stays fair when that limit is removed.
        """
        rate_per_s = self.rate_per_s if rate_per_s is None else rate_per_s
        concurrency = self.concurrency if concurrency is None else concurrency
        per_key = self.per_key if per_key is None else per_key
        fair = per_key > 0 or (self.fair if fair is None else fair)
        changed = replace(self, rate_per_s=rate_per_s, concurrency=concurrency, fair=fair, per_key=per_key)
        return self.followed_by(changed)

    def followed_by(self, other: DeliveryControls) -> DeliveryControls:
        """Returns the other controls as the next version of these, or these if they have the same content."""
        return self if replace(other, changes=self.changes) == self else replace(other, changes=self.changes + 1)


NO_CONTROLS = DeliveryControls()


def controls_to_message(controls: DeliveryControls) -> metadata_pb2.DeliveryControls | None:
    return metadata_pb2.DeliveryControls(**asdict(controls)) if controls.changes else None


def controls_from_message(message: metadata_pb2.DeliveryControls) -> DeliveryControls:
    if not message.changes:
        return NO_CONTROLS
    pause = message.paused_us, message.paused_until_us, message.paused_by
    return DeliveryControls(
        message.changes, *pause, message.rate_per_s, message.concurrency, message.fair, message.per_key
    )
