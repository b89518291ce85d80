"""Training with quantisation. By default, an activation collects its first scale from the local batches."""

from functools import partial

import brevitas.nn as qnn
import torch
from brevitas.quant import Uint8ActPerTensorFloatMaxInit

from tests.libraries.harness import BATCH, fit, make_samples, measure


def train(activation, **options):
    model = torch.nn.Sequential(
        qnn.QuantLinear(6, 8, weight_bit_width=4),
        qnn.QuantReLU(bit_width=4, **activation),
        qnn.QuantLinear(8, 2, weight_bit_width=4),
    )
    return fit(model, make_samples(), batch=BATCH, **options)


measure("brevitas, scales from max_val", partial(train, {"act_quant": Uint8ActPerTensorFloatMaxInit, "max_val": 2.0}))
measure("brevitas, scales from statistics", partial(train, {"collect_stats_steps": 3}))
