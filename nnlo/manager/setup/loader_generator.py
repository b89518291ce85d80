"""Starts the `generator` of the user's DataLoader from the same state on all ranks, and in a resumed run."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch

from nnlo.comm.agreement import run_and_broadcast, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.datasets.seeded_order import find_any_sampler_generator
from nnlo.training.job import Job


async def align_generators(
    transport: Transport, job: Job, earlier: Mapping[str, Any] | None, cleanup: ExitStack
) -> Job:
    """With `split_batches`, give the DataLoader's `generator` one state on all ranks; return the job with it.

    Args:
        transport: All ranks of the job. Their generators get the state of rank 0's.
        job: The job.
        earlier: The stored settings of the run to resume, if any. Its initial generator state takes precedence.
        cleanup: Rewinds the generator after a trial, so that a search does not depend on the order of its trials.
    """
    generator = find_any_sampler_generator(job.data)
    if generator is None or not job.splits_batches or job.kind.is_loop:
        return job
    own_state = generator.get_state()
    if job.config.is_trial:
        cleanup.callback(generator.set_state, own_state)
    own_text = base64.b64encode(own_state.numpy().tobytes()).decode()
    text = await run_and_broadcast(transport, lambda: (earlier or {}).get("generator", own_text))
    state = torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)
    await run_on_all(transport, lambda: generator.set_state(state))
    return replace(job, generator_state=text)
