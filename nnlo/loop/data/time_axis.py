"""Refuses ready batches with the time first, which a custom loop with split batches would cut along that axis."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any, NoReturn

from nnlo.errors import OptionsError
from nnlo.loop.progress import Progress
from nnlo.model.global_batch.time_axis import watch_time_axis
from nnlo.observer import Observer


class TimeAxisCheck:
    """Watches how the prepared models read the slices that the script gets before its first step."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._watches = progress.driver.at_end.enter_context(ExitStack())
        self._has_stepped = False

    def watch(self, part: Any, rows: int) -> None:
        """Note a slice of `rows` rows that was cut from a collated batch."""
        progress = self._progress
        self._has_stepped |= progress.micro_steps > 0
        if self._has_stepped:
            self._watches.close()
        elif progress.driver.worker.world_size > 1 and not Observer.current:  # `nnlo check` gives its own answer
            self._watches.enter_context(watch_time_axis(progress.state.objects.modules, part, rows, _refuse))


def _refuse(finding: str) -> NoReturn:
    raise OptionsError(
        f"split_batches=True: {finding}: put the samples first, and transpose them in the loop; or prepare a "
        "DataLoader of single samples, without collate_whole"
    )
