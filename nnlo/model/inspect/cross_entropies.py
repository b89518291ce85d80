"""Watches which labels torch's cross entropies get while a model, a step or a loss runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from nnlo.model.batch_step import IGNORED_LABEL
from nnlo.torch_compat import is_in_func_transform


class CrossEntropyCall(NamedTuple):
    """A call of torch's cross entropy with class numbers.

    Attributes:
        target: A flat copy of the class numbers.
        top_scores: For each of them, the highest of the scores that it was compared with.
        top_classes: The class of that score.
    """

    target: Tensor
    ignore_index: int
    result: Tensor
    top_scores: Tensor
    top_classes: Tensor


class TargetRecorder(TorchFunctionMode):
    """Records the `calls` of torch's cross entropy with class numbers.

    `has_ctc_mean` tells whether torch's CTC loss has taken its mean, which is one over samples whatever their labels.
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[CrossEntropyCall] = []
        self.has_ctc_mean = False

    @property
    def targets(self) -> list[Tensor]:
        """The class numbers of each call, with `IGNORED_LABEL` for those that it ignores."""
        return [call.target.masked_fill(call.target == call.ignore_index, IGNORED_LABEL) for call in self.calls]

    def __torch_function__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        has_class_numbers = func in (F.cross_entropy, F.nll_loss) and not args[1].is_floating_point()
        if has_class_numbers and not is_in_func_transform(result):  # tensors cannot be read outside their vmap
            top_scores, top_classes = (top.flatten() for top in args[0].detach().max(1 if args[0].dim() > 1 else 0))
            target = args[1].flatten().long().clone()
            self.calls.append(CrossEntropyCall(target, kwargs["ignore_index"], result, top_scores, top_classes))
        self.has_ctc_mean |= func is F.ctc_loss and kwargs["reduction"] == "mean"
        return result
