"""The options of `fit`, `predict` and `init` within the function of a search."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from nnlo.combinations import TRIAL_CHECKPOINT, TRIAL_GPUS, refuse
from nnlo.runtime.trial_scope import TrialScope
from nnlo.training.config.devices import AUTO


def adapt_to_trial(options: dict[str, Any]) -> dict[str, Any]:
    """Checked options with the trial's device; outside a trial, the same options. Raises OptionsError."""
    scope = TrialScope.current
    if scope is None:
        return options
    checkpoint = options.get("checkpoint")
    if checkpoint and not Path(checkpoint).resolve().is_relative_to(scope.folder):
        refuse(TRIAL_CHECKPOINT, folder=checkpoint)
    if options.get("max_gpus"):
        refuse(TRIAL_GPUS)
    if options.get("device", AUTO) in (AUTO, scope.device.partition(":")[0]):
        return options | {"device": scope.device}
    return options
