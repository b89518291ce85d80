"""Warns if ranks compute different functions, because a constant outside the model's state differs between them.

The ranks first compare the values that the model, the step and the loss can reach. Only if some differ do they run the
step, which shows whether that matters. So the code of a script whose ranks agree is not run again.
"""

from __future__ import annotations

import pickle
import socket
import zlib
from collections.abc import Sequence
from contextlib import suppress
from itertools import combinations, islice
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.data.datasets.fingerprint import fingerprint
from nnlo.data.loader import Batch
from nnlo.data.plan import ProbeBatch
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.manager.setup.probe import list_trial_batches
from nnlo.manager.setup.reachable import has_iterator, is_large, list_reachable, preserve_members
from nnlo.model.checks import run_step
from nnlo.model.inspect.settings import is_plain
from nnlo.model.inspect.state import preserve_state
from nnlo.model.inspect.walker import MOST_ELEMENTS, Member, iterate_items
from nnlo.model.replica import batch_on_device
from nnlo.model.step import eval_mode, training_mode
from nnlo.runtime.rng import has_random_draws
from nnlo.tensors.named import compute_checksum, named_tensors, parameter_dtype
from nnlo.tensors.placement import device_of
from nnlo.tensors.structure import is_array
from nnlo.topology import Role
from nnlo.training.job import Job

#: How often the step is run, to tell a differing constant from the noise of a user's own random generator.
_REPEATS = 4


class _Trial(NamedTuple):
    """One rank's result for a batch that all ranks run: fingerprints of loss and output, and what they depend on."""

    numbers: list[list[float]]
    weights: list[int]
    hardware: str
    draws: bool

    def contradicts(self, other: _Trial) -> bool:
        """Return whether two ranks with equal weights differ by more than rounding or their devices' RNGs explain."""
        is_alike = self.hardware == other.hardware
        if self.weights != other.weights or (self.draws and not is_alike):
            return False
        return not np.allclose(self.numbers, other.numbers, rtol=1e-3 if is_alike else 3e-2, atol=1e-6)


async def warn_of_different_constants(
    transport: Transport, job: Job, module: nn.Module, sample: ProbeBatch | None
) -> None:
    """Warn if equal weights, samples and seeds give the ranks different losses or outputs. All ranks must call it."""
    if transport.is_one_process:
        return
    members = list_reachable(job, module)
    suspects = await _find_differing(transport, members)
    if not suspects:
        return
    lead = job.topology.leads[0]
    message = b""
    if transport.rank == lead and sample is not None:
        for batch in list_trial_batches(sample, module):
            with suppress(Exception):  # the step may need the whole batch, and pickle may refuse it
                _try_step(job, module, batch, members, repeats=1)
                message = pickle.dumps(batch)
                break
    message = (await transport.all_gather_bytes(message))[lead]
    own = None
    if message and job.topology.nodes[transport.rank].role is not Role.SERVER:
        with suppress(Exception):  # the step may work only on a worker's device
            own = _try_step(job, module, pickle.loads(message), members, _REPEATS)
    trials = [_Trial(*trial) for trial in await all_gather_object(transport, own) if trial]
    if transport.rank == 0 and any(one.contradicts(other) for one, other in combinations(trials, 2)):
        LOG.warning(
            "the ranks compute different results from the same weights and samples, and differ in %s: if these values "
            "are drawn at random, write random.seed(0); np.random.seed(0); torch.manual_seed(0) first, or seed their "
            "generator",
            ", ".join(suspects[:5]),
        )


async def _find_differing(transport: Transport, members: Sequence[Member]) -> list[str]:
    """All-gather checksums of `members`, and return the paths (as "model.scale") whose values differ between ranks."""
    own = {}
    for member in members:
        with suppress(Exception):  # a tensor may have no values to read
            if not member.writer and (checksum := _digest(member.value)) is not None:
                own[member.path] = checksum
    if len(set(await all_gather_object(transport, zlib.crc32(repr(own).encode())))) == 1:
        return []
    first, *others = await all_gather_object(transport, own)
    return [path for path, value in first.items() if any(other.get(path, value) != value for other in others)]


def _digest(value: Any) -> int | None:
    """Return a checksum of an array, a pandas table, a plain value or a container of plain values; else None."""
    if is_array(value) and not isinstance(value, nn.Parameter):
        while is_large(value):
            value = value[: len(value) // 2] if len(value) > 1 else value[0]
        return compute_checksum(value) if isinstance(value, Tensor) else zlib.crc32(value.tobytes())
    if isinstance(value, (list, tuple, dict)):
        value = list(islice(iterate_items(value), MOST_ELEMENTS))
    return zlib.crc32(repr(value).encode()) if is_plain(value) or hasattr(type(value), "iloc") else None


def _try_step(job: Job, module: nn.Module, batch: Batch, members: Sequence[Member], repeats: int) -> _Trial | None:
    """Run the step `repeats` times under a fixed seed, undo its side effects, and return its fingerprints.

    Returns None if the repeats disagree, or if the step may advance an iterator, which cannot be undone.
    """
    if has_iterator(members):
        return None
    passes: list[list[list[float]]] = []
    with preserve_members(members, module):
        for _ in range(repeats):
            draws = has_random_draws(lambda: passes.append(_fingerprint_steps(job, module, batch)))
    if not np.allclose(passes, passes[0], rtol=1e-5):
        return None
    device = device_of(module).type
    is_portable = device == "cpu" and parameter_dtype(module).itemsize > 2
    hardware = device if is_portable else f"{device} of {socket.gethostname()}"
    return _Trial(passes[0], list(map(compute_checksum, named_tensors(module).values())), hardware, draws)


def _fingerprint_steps(job: Job, module: nn.Module, batch: Batch) -> list[list[float]]:
    """Run the training and validation steps, in eval mode if possible; return fingerprints of loss and output."""

    def run(validates: bool) -> list[float]:
        result = run_step(module, *batch_on_device(batch, module), job.loss, validates)
        return fingerprint((job.loss.of(result), result.output))

    with preserve_state(module), eval_mode(module):
        validation = []
        if job.loss.step.validation:
            with suppress(OptionsError):  # its batches may have another form
                validation = run(validates=True)
        try:
            training = run(validates=False)
        except OptionsError:
            with training_mode(module):
                training = run(validates=False)
    return [training, validation or training]
