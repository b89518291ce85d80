"""Writes format3/checkpoint.tar.xz, once: mpirun -np 3 python -m tests.released.make_format3"""

import shutil
from pathlib import Path

from nnlo.comm import world_comm
from tests.support import sharded
from tests.support.rank_files import shared_folder

if __name__ == "__main__":
    comm = world_comm()
    with shared_folder(comm) as folder:
        with sharded.running(checkpoint=folder) as run:
            sharded.train(run, "fsdp", stop=(1, 0))
        if comm.rank == 0:
            shutil.make_archive(str(Path(__file__).parent / "format3" / "checkpoint"), "xztar", folder, "000001")
