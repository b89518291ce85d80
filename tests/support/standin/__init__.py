"""A stand-in for an accelerator: the device type "standin", whose memory is the host's and whose kernels are the CPU's.

As on a GPU, `.numpy()` fails, kernels refuse a mix of devices, backward runs on another thread, and the device has a
random generator, pinned memory, streams and events of its own. `COUNT` has the bytes that cross and the calls that
block. What is queued ends only when it is waited for, and `work` queues a kernel that takes time: see `streams`.
Its backend of torch.distributed, in `distributed`, stands for NCCL. At the thread level "funneled", a call of MPI from
another thread than the main one ends the process: see `thread_level`. The device fails a test in which nnlo touches it
before the rank has chosen it: see `first_use`. It takes branches that are CUDA's alone: see `like_cuda`.
An index out of range spoils it for good: see `asserts`. With `allow_tf32`, matrix products cut their factors short.
With `STANDIN_DEVICES=2` there are two devices, of which each thread has a current one: see `devices`.

Importing this package registers the device with torch for the rest of the process, as the accelerator.
`python -m tests.support.standin OPTIONS` runs TrainingDriver on it.
Not modelled: streams for each device, sparse or resized tensors, the memory limit, and autocast's choice of types.
"""

from tests.support.standin.distributed import register_backend
from tests.support.standin.kernels import DEVICE, register
from tests.support.standin.like_cuda import take_cuda_branches
from tests.support.standin.streams import COUNT, MissingWait, work
from tests.support.standin.thread_level import check_mpi_calls

__all__ = ["COUNT", "DEVICE", "MissingWait", "work"]

register()
register_backend()
take_cuda_branches()
check_mpi_calls()
