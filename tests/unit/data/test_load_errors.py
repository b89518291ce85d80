"""An error in `load_data` names the file, and keeps its type."""

import traceback

import numpy as np
import pytest
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, OptionsError, describe_error


class Runs(nnlo.Data):
    """Fails on the file "broken", after so many reads of it."""

    def __init__(self, kind, files=(), good_reads=0):
        super().__init__(4)
        self.kind = kind
        self.reads = iter(range(good_reads))
        self.set_file_names(files)

    def load_data(self, file):
        if file == "broken" and next(self.reads, None) is None:
            raise self.kind("no labels")
        return np.ones((8, 3), "float32"), np.arange(8) % 2


FILES = ["whole", "broken"]
CALLS = {
    "training": lambda kind: nnlo.fit(nn.Linear(3, 2), Runs(kind, FILES), verbose=False),
    "later read": lambda kind: nnlo.fit(nn.Linear(3, 2), Runs(kind, FILES, 1), verbose=False, comm=VirtualWorld(3)),
    "validation": lambda kind: nnlo.fit(nn.Linear(3, 2), Runs(kind, FILES[:1]), Runs(kind, FILES), verbose=False),
    "evaluation": lambda kind: nnlo.evaluate(nn.Linear(3, 2), Runs(kind, FILES)),
    "prediction": lambda kind: nnlo.predict(nn.Linear(3, 2), Runs(kind, FILES)),
    "generate_data": lambda kind: list(Runs(kind, FILES).generate_data()),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("kind", [KeyError, DataError])
def test_an_error_in_load_data_names_the_file(call, kind):
    is_reported = (call, kind) == ("prediction", KeyError)  # a prediction reports all errors of the user's code so
    with pytest.raises(OptionsError if is_reported else kind) as caught:
        CALLS[call](kind)
    assert "".join(traceback.format_exception_only(caught.value)).count("broken") == 1
    assert describe_error(caught.value).count("broken") == 1
