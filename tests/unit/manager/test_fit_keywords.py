"""`MPIManager` answers a keyword of `fit` with its own, or with the class that takes the keyword."""

import inspect
import re

import pytest

import nnlo
from nnlo import Algo, H5Data, ModelPytorch, MPIManager
from nnlo.signatures.training import FitKeywords

OF_FIT = {*FitKeywords.__annotations__, *inspect.signature(nnlo.fit).parameters} - {"options"}
ONLY_OF_FIT = sorted(OF_FIT - set(inspect.signature(MPIManager).parameters))


def read_error(**keywords):
    with pytest.raises(TypeError) as caught:
        MPIManager(None, H5Data(8), Algo(), ModelPytorch(None, "mlp"), train_list=[], val_list=[], **keywords)
    return str(caught.value)


def test_every_keyword_of_fit_gets_advice():
    assert len(ONLY_OF_FIT) > 100
    for name in ONLY_OF_FIT:
        assert re.fullmatch(rf"MPIManager got an unexpected keyword argument '{name}': .+", read_error(**{name: 1}))


def test_the_advice_names_keywords_that_exist():
    classes = {"": MPIManager, "H5Data": H5Data, "your Data": nnlo.Data, "ModelPytorch": ModelPytorch}
    pattern = r": give (\w+)(?:$|[=,]| to (H5Data|your Data|ModelPytorch))"
    advised = {found for name in ONLY_OF_FIT for found in re.findall(pattern, read_error(**{name: 1}))}
    assert {owner for _, owner in advised} == set(classes)
    for keyword, owner in advised:
        assert keyword in inspect.signature(classes[owner]).parameters


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("n_servers", "give num_servers"),
        ("epochs", "give num_epochs"),
        ("sync_every", "give sync_every to Algo"),
        ("lr", "give lr to Algo"),
        ("features_name", "give features_name to H5Data"),
    ],
)
def test_the_advice(name, advice):
    assert read_error(**{name: 2}).endswith(f"'{name}': {advice}")


def test_an_unknown_keyword_gets_the_error_of_python():
    assert "__init__() got an unexpected keyword argument 'colour'" in read_error(num_epochs=1, colour=2)
