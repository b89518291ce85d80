"""Calls that mypy must accept or refuse in `make lint`. Nothing runs them.

An ignored error that does not occur is an error itself, so each such comment asserts that its line is refused.
"""

from pathlib import Path
from typing import Any, assert_type

import numpy as np
import torch
from torch import nn

import nnlo
from nnlo.api import SearchResult
from nnlo.data.fold import Fold
from nnlo.optim.schedules import Cosine
from nnlo.roles.context import RankContext
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.stopping import EarlyStopping, TargetMetric

model = nn.Linear(2, 2)
data = torch.ones(4, 2), torch.ones(4, 2)
space = {"width": [8, 16]}
optimizer = torch.optim.SGD(model.parameters())


def build(width: int, depth: int = 1) -> nn.Module:
    return nn.Linear(width, depth)


def objective(trial: nnlo.Trial) -> float:
    return 0.0


def accept_plain_values(options: dict[str, Any]) -> None:
    assert_type(nnlo.fit(model, data, epochs=3, lr=1, batch="all", checkpoint_every="10m"), dict[str, Any])
    assert_type(nnlo.init(split_batches=True, batch_shares=[3, 2], checkpoint=Path("saved"), restore=None), nnlo.Run)
    nnlo.predict(model, data, batch=2, features_name=["a", "b"]).argmax(1)
    nnlo.predict(model, data)["logits"].argmax(1)
    assert_type(nnlo.search(build, space, data, epochs=2, trial_timeout=600, depth=3), SearchResult)
    assert_type(nnlo.search(objective, space, direction=["minimize", "maximize"], timeout="1h"), SearchResult)
    nnlo.fit(model, data, seed=np.int64(1), learning_rate=np.float32(0.1), batch_size=8, monitor=True, epochs="3")
    nnlo.fit(model, data, **options)
    nnlo.search(objective, space, **options)


def accept_objects(early_stopping: EarlyStopping, target: TargetMetric, fold: Fold, schedule: Cosine) -> None:
    nnlo.fit(model, data, optimizer=optimizer, loss=nn.MSELoss(), metrics={"error": nn.functional.l1_loss})
    nnlo.fit(model, data, optimizer=[optimizer, optimizer], loss=nn.functional.mse_loss, callbacks=nnlo.Callback())
    nnlo.fit(model, data, optimizer=torch.optim.AdamW, callbacks=[nnlo.Callback()], class_weights={2: 5.0})
    nnlo.fit(model, data, optimizer=lambda model: optimizer, schedule=lambda epoch: 0.5, class_weights=torch.ones(2))
    nnlo.fit(model, data, early_stopping=early_stopping, target_metric=target, train_split=fold, schedule=schedule)
    nnlo.search(build, space, data, loss=nn.MSELoss(), costs={"flops": lambda model: 1.0}, callbacks=[nnlo.Callback()])


def refuse_unknown_keywords() -> None:
    nnlo.fit(model, data, epoch=3)  # type: ignore[call-arg]
    nnlo.fit(model, data, dry_run=True)  # type: ignore[call-arg]
    nnlo.init(split_batch=True)  # type: ignore[call-arg]
    nnlo.init(lr=0.1)  # type: ignore[call-arg]
    nnlo.predict(model, data, epochs=3)  # type: ignore[call-arg]
    nnlo.search(objective, space, prunner="asha")  # type: ignore[call-overload]


def refuse_wrong_types() -> None:
    nnlo.fit(model, data, epochs=2.5)  # type: ignore[arg-type]
    nnlo.fit(model, data, optimizer=0.1)  # type: ignore[arg-type]
    nnlo.fit(model, data, callbacks=[nnlo.Callback])  # type: ignore[list-item]
    nnlo.init(split_batches=1)  # type: ignore[arg-type]
    nnlo.predict(model, data, device=torch.device("cpu"))  # type: ignore[arg-type]
    nnlo.search(build, space, data, lr=[0.1, 0.2], depth=3)  # type: ignore[call-overload]
    nnlo.search(objective, space, block_size=2.5)  # type: ignore[call-overload]


def add_findings(job: JobPlan, context: RankContext) -> None:
    assert_type(job.add(epochs=2, whole_reason=""), JobPlan)
    assert_type(context.add(resuming=True), RankContext)
    job.add(epoch=2)  # type: ignore[call-arg]
    job.add(epochs="2")  # type: ignore[arg-type]
    context.add(resumed=True)  # type: ignore[call-arg]
    RankContext(device="cpu")  # type: ignore[arg-type]
