"""The cluster has the metadata barrier, merges segments and keeps current ensembles, as every new cluster does."""

from dataclasses import replace

from simulation.feature import Feature
from simulation.world import Shape

SEEDS = 0.8
"""The share of the seeds that draw this feature. The others are like a cluster whose level was not raised."""


class Defaults(Feature):
    name = "defaults"

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, has_copies=True, merges=True, has_ensembles=True)
