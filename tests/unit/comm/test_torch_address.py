"""When importing nnlo sets the address at which torch.distributed meets."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from nnlo.comm import torch_address
from nnlo.runtime import mpi_library

MPICH = {"PMI_SIZE": "3", "MPI_LOCALNRANKS": "3"}
OPEN_MPI = {"OMPI_COMM_WORLD_SIZE": "3", "OMPI_COMM_WORLD_LOCAL_SIZE": "3"}


def offer(monkeypatch, variables, launcher=77, accelerate="installed", script="import transformers"):
    """The variables that are added to these."""
    monkeypatch.setattr(os, "environ", dict(variables))
    command = ["python", str(script)] if isinstance(script, Path) else ["python", "-uc", script]
    monkeypatch.setattr(torch_address, "sys", SimpleNamespace(modules={}, orig_argv=command))
    monkeypatch.setattr(torch_address, "find_spec", lambda _: accelerate)
    monkeypatch.setattr(mpi_library, "find_launcher_processes", lambda: {launcher: Path("mpirun")} if launcher else {})
    torch_address.offer_torch_address()
    return dict(os.environ.items() - variables.items())


@pytest.mark.parametrize("variables", [MPICH, OPEN_MPI])
def test_each_job_on_one_host_has_a_port_of_its_own_on_loopback(monkeypatch, variables):
    first = offer(monkeypatch, variables)
    second = offer(monkeypatch, variables, launcher=78)
    assert first["MASTER_ADDR"] == second["MASTER_ADDR"] == "127.0.0.1"
    assert first["MASTER_PORT"] != second["MASTER_PORT"]


def test_the_users_port_stays(monkeypatch):
    assert offer(monkeypatch, MPICH | {"MASTER_PORT": "1234"}) == {"MASTER_ADDR": "127.0.0.1"}


@pytest.mark.parametrize(
    ("variables", "circumstances"),
    [
        ({}, {}),
        (MPICH | {"MASTER_ADDR": "localhost"}, {}),
        (MPICH | {"MPI_LOCALNRANKS": "2"}, {}),
        (MPICH, {"launcher": None}),
        (MPICH, {"accelerate": None}),
    ],
    ids=["one process", "the user's address", "two hosts", "a hidden launcher", "no accelerate"],
)
def test_other_jobs_get_no_variable(monkeypatch, variables, circumstances):
    assert offer(monkeypatch, variables, **circumstances) == {}


@pytest.mark.parametrize(
    ("script", "imports"),
    [
        ("from accelerate.utils import tqdm", True),
        ("import nnlo, transformers as hf", True),
        ("def main():\n    import transformers.training_args", True),
        ("import torch  # adapted from transformers", False),
        ('"""Does not import transformers."""', False),
        ("from . import transformers\nfrom .accelerate import faster", False),
        ("from models import transformers\nimport models.transformers", False),
        ("import transformers, and no program", False),
    ],
)
@pytest.mark.parametrize("is_file", [False, True])
def test_only_import_statements_count(monkeypatch, tmp_path, script, imports, is_file):
    (tmp_path / "train.py").write_text(script)
    variables = offer(monkeypatch, MPICH, script=tmp_path / "train.py" if is_file else script)
    assert ("MASTER_ADDR" in variables) == imports
