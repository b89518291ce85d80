from unittest.mock import AsyncMock

import pytest
import torch

from tests.released.trainings import copy_inputs


@pytest.fixture
def inputs(tmp_path, monkeypatch):
    """Work in a temporary folder that holds the model and the data of the stored runs, with one thread as they had."""
    copy_inputs(tmp_path)
    monkeypatch.chdir(tmp_path)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def averaged_statistics(monkeypatch):
    """Have a master average its running statistics as releases up to 0.13.0 did, so that theirs can be compared too."""
    monkeypatch.setattr("nnlo.manager.setup.agree._follows_batches", AsyncMock(return_value=False))
