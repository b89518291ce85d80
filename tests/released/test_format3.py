"""A checkpoint with the shards of three workers, from within an epoch, resumes."""

import tarfile
from pathlib import Path

from nnlo.storage.checkpoint.store import SavedCheckpoint
from tests.support import sharded


def test_shards_resume_in_one_process(tmp_path):
    with tarfile.open(Path(__file__).parent / "format3" / "checkpoint.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    assert SavedCheckpoint(tmp_path / "000001").manifest["format"] == 3
    with sharded.running(restore=tmp_path) as run:
        sharded.assert_equal_to_plain(sharded.whole_weights(sharded.train(run, "fsdp")))
        assert [restart["ranks"] for restart in run.finish()["restored"]] == [4]
