"""Runs `magnetar` with claims and sweeps that take seconds instead of days, which no setting allows."""

from dataclasses import replace

from magnetar.broker.tier import service
from magnetar.cli.main import main
from magnetar.managed_log.tier_access import TierSettings


def hasty(*arguments: object, **named: object) -> TierSettings:
    return replace(TierSettings(*arguments, **named), keep_deleted_s=2, poll_s=0.5, claim_s=3, survey_s=1, sweep_s=1)


if __name__ == "__main__":
    service.TierSettings = hasty
    main()
