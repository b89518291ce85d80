import pytest

from nnlo.adapter import select_backend

select_backend()


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
