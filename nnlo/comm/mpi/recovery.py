"""Ends the communication that is left over when ranks have left their roles after an error."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence

from nnlo.comm.backoff import Backoff
from nnlo.comm.mpi.blocking import all_gather_variable, wait_for_request
from nnlo.comm.mpi.large_messages import call_mpi
from nnlo.comm.mpi.lifecycle import MPI
from nnlo.comm.mpi.progress import MpiCollective
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.errors import LauncherLost, PeerLost, StrandedError

#: Errors after which a rank cannot continue, not even with another training.
FATAL = (LauncherLost, StrandedError, PeerLost)


def discard_messages(comms: Iterable[MPI.Intracomm]) -> None:
    """Receive and discard the messages that have arrived, so that their senders can continue."""
    status = MPI.Status()
    for comm in comms:
        while comm.Iprobe(MPI.ANY_SOURCE, MPI.ANY_TAG, status):
            scratch = memoryview(bytearray(status.Get_elements(MPI.BYTE)))  # Get_count ends at 2 GiB
            call_mpi(comm.Recv, scratch, status.Get_source(), status.Get_tag())


def drain(transport: MpiTransport) -> None:
    """Discard the messages of all groups. What consists of several messages is cancelled first."""
    transport.drop_segments()
    for group in transport.mpi_groups().values():
        group.ring.abandon()
        group.ring.pipeline.cancel()
    discard_messages(transport.comms())


def list_sends(transport: MpiTransport) -> list[MPI.Request]:
    """The requests of the messages that this rank is still sending."""
    return [item.request for item in transport.engine.pending if not isinstance(item, MpiCollective)]


def count_collectives(transport: MpiTransport) -> dict[str, int]:
    """How many collectives this rank has started on each communicator."""
    return {name: group.log.count for name, group in transport.mpi_groups().items()}


def complete_collectives(
    transport: MpiTransport, control: MPI.Intracomm, all_counts: Sequence[Mapping[str, int]]
) -> None:
    """Complete all pending MPI collectives: none can be cancelled, so ranks that have not started one join it.

    All ranks call this, with another communicator of theirs as `control`, and each rank's `count_collectives`.
    """
    drain(transport)
    logs = {name: group.log for name, group in transport.mpi_groups().items()}
    fewest = {name: min(counts.get(name, 0) for counts in all_counts if name in counts) for name in logs}
    signatures = {name: log.signatures_after(fewest[name]) for name, log in logs.items()}
    others = [json.loads(text) for text in all_gather_variable(control, json.dumps(signatures).encode(), lambda: None)]
    for name, log in logs.items():
        most = max((signatures.get(name, []) for signatures in others), key=len)
        log.join(most[log.count - fewest[name] :])
    backoff = Backoff(spin=False)
    while any(isinstance(item, MpiCollective) for item in transport.engine.pending):
        backoff.pause()
        drain(transport)
        transport.engine.progress()
    wait_for_request(control.Ibarrier(), lambda: drain(transport))  # others may still be sending segments
