"""What a script that configures logging itself sees of a training."""

import logging

import torch

import nnlo


def test_the_screen_and_the_log_of_one_process_have_each_epoch_once(caplog, capsys, monkeypatch):
    caplog.set_level(logging.INFO)
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [caplog.handler, logging.StreamHandler()])
        nnlo.fit(torch.nn.Linear(2, 2), (torch.eye(2), torch.arange(2)), epochs=1)
    lines = capsys.readouterr().err.splitlines()
    assert sum("epoch 1/1" in line and "done" in line for line in lines) == 1
    assert caplog.text.count("epoch 1/1 done") == 1
    assert "rank 0 on " in caplog.text
