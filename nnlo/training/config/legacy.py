"""Flags of NNLO for what is always the case here, accepted so that its command lines run unchanged."""

from __future__ import annotations

from dataclasses import dataclass

from nnlo.errors import OptionsError
from nnlo.options import Options, option

#: The --loss of NNLO's command lines for a model whose step computes its own.
DUMMY_LOSS = "dummy"


@dataclass(frozen=True, kw_only=True)
class LegacyArguments(Options):
    """Compatibility with NNLO"""

    backend: str = option(
        "torch", help="has no effect: the framework follows from the model", choices=lambda: ("torch", "keras")
    )
    tf: bool = option(False, help="has no effect: every model runs on torch")
    thread_validation: bool = option(
        True, help="accepted for older scripts; a rank 0 that does not train validates in the background by itself"
    )

    def check(self) -> None:
        if not self.thread_validation:
            raise OptionsError("--no-thread-validation: the mode decides where validation runs: drop it")
