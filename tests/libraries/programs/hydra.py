"""A main function under Hydra, which changes to its output folder."""

import sys
from pathlib import Path

import hydra

from tests.libraries.harness import BATCH, WORLD, fit, make_classifier, make_samples, measure


@hydra.main(version_base=None)
def main(config):
    def train(**options):
        return fit(make_classifier(), make_samples(), batch=config.batch, **options)

    assert set(WORLD.allgather(Path.cwd().parts[-2:])) == {("outputs", "first")}
    measure("Hydra", train)


sys.argv += [f"+batch={BATCH}", "hydra.run.dir=outputs/first", "hydra.job.chdir=true"]
main()
