"""`nnlo doctor` on the stand-in. The first argument names a fault of rank 1, and the others are its flags."""

import os
import sys
import time

import torch.distributed as dist

from nnlo.doctor import training
from nnlo.doctor.command import main
from nnlo.runtime.launcher import launched_rank
from nnlo.tensors.staging import Staging
from tests.support.standin.kernels import SHARED

fault, *flags = sys.argv[1:]
all_reduce = dist.all_reduce
start_download = Staging.start_download


def faulty_all_reduce(tensor, **options):
    if tensor.numel() > 1000:
        if fault == "hangs":
            time.sleep(1000)
        if fault == "raises":
            raise RuntimeError("unhandled system error")
        tensor.mul_(1.5)
    return all_reduce(tensor, **options)


def faulty_download(staging, target, source):
    is_summed = source.numel() > 1000 and not dist.is_initialized()
    return start_download(staging, target, source * 1.5 if is_summed else source)


if launched_rank() == 1 and fault in ("miscounts", "hangs", "raises"):
    dist.all_reduce = faulty_all_reduce
if launched_rank() == 1 and fault == "downloads":
    Staging.start_download = faulty_download
if fault == "shares":
    os.environ[SHARED] = "the only GPU"
training.TIMED_STEPS = 4
main(flags)
