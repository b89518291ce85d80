"""The options for the weights to start from, evaluate or predict with, for their test data, and for export formats."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import Options, option
from nnlo.storage.io.export import FORMATS

#: What --evaluate without a file stands for.
FROM_CHECKPOINT = Path("(checkpoint)")


@dataclass(frozen=True, kw_only=True)
class WeightsArguments(Options):
    """Weights"""

    weights: Path | None = option(
        None,
        help="start from the weights in this file: .safetensors, .pt, or Keras' .h5 or .keras",
        metavar="FILE",
    )
    evaluate: Path | None = option(
        None,
        help="load these weights, or without FILE the weights of --restore, print their metrics on the validation "
        "or test data, and exit",
        metavar="FILE",
        as_switch=FROM_CHECKPOINT,
    )
    predict: Path | None = option(
        None,
        help="write the outputs of the model with --weights or --restore for each of these HDF5 files, which need no "
        "labels, to NAME_predictions.h5 in --output, and exit",
        metavar="FILES",
        several=True,
    )
    export: tuple[str, ...] = option(
        (),
        help="also save the trained model, or that of --evaluate, in these formats, for use without its source: "
        f"{', '.join(FORMATS)}",
        metavar="FORMAT,...",
    )

    def check(self) -> None:
        if self.predict is not None and (self.evaluate is not None or self.export):
            raise OptionsError("--predict does nothing else: drop --evaluate and --export, and name --weights")
        if self.evaluate not in (None, FROM_CHECKPOINT) and self.weights is not None:
            raise OptionsError("--weights and --evaluate both name weights: give --evaluate alone to train nothing")

    def recorded(self) -> dict[str, Any]:
        """The options for the history, without `predict`: a run with that trains nothing."""
        return {name: value for name, value in super().recorded().items() if name != "predict"}

    @property
    def initial(self) -> Path | None:
        """The file with the weights to load into the model, if any."""
        if self.evaluate == FROM_CHECKPOINT:
            return self.weights
        return self.weights or self.evaluate


@dataclass(frozen=True, kw_only=True)
class ScoreArguments(Options):
    """Data"""

    test_data: Path | None = option(
        None,
        help="the test data, for the final score",
        metavar="FILES",
        several=True,
    )
    test_features_name: str | None = option(
        None,
        help="the name of the features in the test data (default that of the validation data); without --test-data, "
        "they are read from the files of --train-data",
        metavar="NAME",
        or_list=True,
    )
    test_labels_name: str | None = option(None, help="the same for the labels", metavar="NAME", or_list=True)
    test_sample_weights_name: str | None = option(None, help="the same for the weights of the samples", metavar="NAME")
