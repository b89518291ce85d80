"""How the user has named the data that a job scores."""

from typing import NamedTuple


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


VALIDATION_SET = ScoredSet("--val-data", "val_data", "--val-")
TEST_SET = ScoredSet("--test-data", "--test-data", "--test-")
#: The argument of `nnlo.evaluate`.
GIVEN_SET = ScoredSet("`data`", "`data`", "--")
