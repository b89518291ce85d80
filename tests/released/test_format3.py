"""A checkpoint with the shards of three workers, from within an epoch, resumes."""

from pathlib import Path

from nnlo.checkpoint.store import SavedCheckpoint
from tests.released.trainings import unpack
from tests.support import sharded
from tests.support.versions import needs_fsdp_on_cpus


@needs_fsdp_on_cpus
def test_shards_resume_in_one_process(tmp_path):
    unpack("checkpoint", "000001", tmp_path, Path(__file__).parent / "format3")
    assert SavedCheckpoint(tmp_path).manifest["format"] == 3
    with sharded.running(restore=tmp_path) as run:
        sharded.assert_equal_to_plain(sharded.whole_weights(sharded.train(run, "fsdp")))
        assert [restart["ranks"] for restart in run.finish()["restored"]] == [4]
