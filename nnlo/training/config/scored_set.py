"""How the user has named the data that a job scores."""

from typing import NamedTuple

from nnlo.data.base import Data
from nnlo.data.lists import FileList


class ScoredSet(NamedTuple):
    """The words for a set of data in messages.

    Attributes:
        flag: The flag or the argument that names its files.
        argument: The flag or the argument that holds its samples.
        prefix: What the flags for the names of its datasets begin with, as in --val-features-name.
    """

    flag: str
    argument: str
    prefix: str


class ScoredFiles(NamedTuple):
    """Files whose samples are scored as held out, and so must not be trained on.

    Attributes:
        words: How the user has named the `files`.
        reader: What reads them; None if they are read like the training files.
    """

    words: ScoredSet
    files: FileList
    reader: Data | None


VALIDATION_SET = ScoredSet("--val-data", "val_data", "--val-")
TEST_SET = ScoredSet("--test-data", "--test-data", "--test-")
#: The argument of `nnlo.evaluate`.
GIVEN_SET = ScoredSet("`data`", "`data`", "--")
