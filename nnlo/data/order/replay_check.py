"""Notices if the user's data give an interrupted epoch another order than it had before the checkpoint."""

from __future__ import annotations

from collections.abc import Mapping

from nnlo.logs import LOG

#: Batches are read ahead, so the epoch that a checkpoint interrupts need not be the last one that was read.
_KEPT_EPOCHS = 3

#: This bit marks the digest of a stream's samples, which cannot be compared with one of its collated batches.
OF_SAMPLES = 1 << 32

#: For each epoch, how many of its batches have been read, and their digest. A sampler's epoch counts as one batch.
Orders = Mapping[int, tuple[int, int]]


class ReplayCheck:
    """Records the order of the latest epochs for checkpoints, and compares a resumed epoch with its saved order.

    A resumed epoch skips as many batches as were done. In another order, these batches have other samples.
    Only the first worker of a run with checkpoints has an active check, so there is at most one warning.
    """

    def __init__(self) -> None:
        self.is_active = False  # whether `note` is to be called
        self.orders: Orders = {}  # what a checkpoint keeps
        self._saved: Orders = {}
        self._resumed_epoch: int | None = None
        self._skipped = 0
        self._differs = False

    def start(self, saved: Orders) -> None:
        """Become active. `saved` has the `orders` of a checkpoint, and is empty in a new run."""
        self.is_active = True
        self._saved = saved

    def resume_within(self, epoch: int, skipped: int = 0) -> None:
        """Compare `epoch`, which goes on after `skipped` batches; 0 if the caller only knows that some are left.

        An epoch that begins anew, or has no batch left, loses no sample in any order.
        """
        self._resumed_epoch = epoch
        self._skipped = skipped

    def note(self, epoch: int, batches: int, digest: int, is_complete: bool = False) -> None:
        """Record the digest of the first `batches` of an epoch; `is_complete` if the epoch has no further batch."""
        kept = {number: order for number, order in self.orders.items() if number > epoch - _KEPT_EPOCHS}
        # A new dict, since another thread may be writing the old dict to a checkpoint.
        self.orders = {**kept, epoch: (batches, digest)}
        if epoch != self._resumed_epoch or epoch not in self._saved:
            return
        saved_batches, saved_digest = self._saved[epoch]
        if batches == saved_batches:
            self._differs = digest != saved_digest and digest & OF_SAMPLES == saved_digest & OF_SAMPLES
        ends_early = is_complete and batches < saved_batches
        if ends_early or (self._differs and batches > self._skipped):
            self._saved = {}
            LOG.warning(
                "--restore: the training data have another order in epoch %d than before the checkpoint, so this epoch "
                "may repeat some samples and miss others: shuffle by a fixed seed and the epoch that set_epoch(epoch) "
                "gets, or keep the order in the loader's state_dict() and load_state_dict()",
                epoch + 1,
            )
