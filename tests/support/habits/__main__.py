"""Checks the loops of a range of seeds: mpirun -np 3 python -m tests.support.habits 0 500"""

import argparse
import faulthandler
import sys
import threading
import time

import torch

from nnlo.comm import world_comm
from tests.support.habits.cases import draw_case
from tests.support.habits.checks import judge


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last")
    parser.add_argument("--timeout", type=float, default=60, help="the seconds after which a seed ends the job")
    parser.add_argument("--split", action="store_true", help="with split_batches, which needs five ranks")
    arguments = parser.parse_args()
    world = world_comm()
    ranks = 5 if arguments.split else 3
    if world.size < ranks:
        parser.error(f"the cases need {ranks} ranks: start them by mpirun -np {ranks}")
    torch.set_num_threads(1)

    def say(text):
        if world.rank == 0:
            print(text, flush=True)

    seeds = {"passed": [], "refused": [], "FAILED": []}
    for seed in range(arguments.first, arguments.stop):
        case = draw_case(seed, arguments.split)
        say(case)
        timer = threading.Timer(arguments.timeout, _abort, [world])
        timer.daemon = True
        timer.start()
        verdict, reason = judge(world, case)
        timer.cancel()
        seeds[verdict].append(seed)
        if reason:
            say(f"  {verdict}: {reason}")
    say(f"{len(seeds['passed'])} passed, {len(seeds['refused'])} refused, failed: {seeds['FAILED'] or 'none'}")
    return 1 if seeds["FAILED"] else 0


def _abort(world):
    faulthandler.dump_traceback()
    time.sleep(1)  # for the tracebacks of the other ranks
    world.Abort(1)


if __name__ == "__main__":
    sys.exit(main())
