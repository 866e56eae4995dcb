"""Runs one race of `races/` on a cluster without other clients or faults."""

from functools import partial

from simulation.feature import Feature
from simulation.features.kafka import serve_kafka
from simulation.races import compaction, consumers, copies, geo, groups, logs, resharding, takeovers, transactions
from simulation.races.race import Race
from simulation.world import Shape

PARTS = {
    steps.__name__.replace("_", "-"): (steps, module.SHAPE)
    for module in (logs, compaction, copies, consumers, resharding, transactions, geo, takeovers, groups)
    for steps in module.RACES
}


class Races(Feature):
    name = "races"
    calls = 1

    def shape(self, shape: Shape) -> Shape:
        self._part = self.run.one_of(list(PARTS))
        self._steps, shape = PARTS[self._part]
        return shape

    def attach(self) -> None:
        for site in self.run.sites:
            site.has_faults = False
        self._race = Race(self.run)
        if self._steps in groups.RACES:
            self._race.kafka_ports = serve_kafka(self.run.sites)

    async def drill(self) -> None:
        await self.run.site.call(partial(self._steps, self._race))

    @property
    def facts(self) -> str:
        return self._part
