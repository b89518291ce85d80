"""The options for the weights to start from or evaluate, and for export formats."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.training.io.export import FORMATS


@dataclass(frozen=True, kw_only=True)
class WeightsArguments(Options):
    """Weights"""

    weights: Path | None = option(
        None, help="start from the weights in this file: .safetensors, or a state_dict as .pt", metavar="FILE"
    )
    evaluate: Path | None = option(
        None,
        help="load these weights, print their metrics on the validation data, and exit",
        metavar="FILE",
    )
    export: tuple[str, ...] = option(
        (),
        help=f"also save the trained model in these formats, for use without its source: {', '.join(FORMATS)}",
        metavar="FORMAT,...",
    )

    def check(self) -> None:
        if self.evaluate is not None and self.weights is not None:
            raise OptionsError("--weights and --evaluate both name weights: give --evaluate alone to train nothing")
        if self.evaluate is not None and self.export:
            raise OptionsError("--export keeps a model that was trained: drop it or --evaluate")

    @property
    def initial(self) -> Path | None:
        """The file with the weights to load into the model, if any."""
        return self.weights or self.evaluate
