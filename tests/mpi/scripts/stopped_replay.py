"""Records a training with checkpoints, and replays it with a callback that stops it early.

The arguments are a folder, and the options of `fit` as JSON.
"""

from __future__ import annotations

import json
import math
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[3]))

import nnlo
from tests.support.callbacks import StopAfter
from tests.support.jobs import labelled
from tests.support.resuming import BATCH, SAMPLES, network

FOLDER, OPTIONS = Path(sys.argv[1]), json.loads(sys.argv[2])


def learn(stop: StopAfter, **files: Any) -> None:
    data = labelled(SAMPLES)
    nnlo.fit(network(), data, data, batch=BATCH, epochs=3, callbacks=[stop], verbose=False, **files, **OPTIONS)


learn(StopAfter(math.inf), record=FOLDER / "r", checkpoint=FOLDER / "first")
learn(StopAfter(SAMPLES), replay=FOLDER / "r", checkpoint=FOLDER / "second")
