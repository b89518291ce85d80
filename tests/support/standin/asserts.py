"""As CUDA does, the stand-in refuses all further work once a kernel has met an index out of range or a bad value."""

import re
from contextlib import contextmanager

#: How the CPU's kernels report what CUDA's kernels assert. A wrong dimension is found before the launch.
_ASSERTED = re.compile(
    r"out of (DATA )?bounds|index.* out of range|target out of range|tried to access|valid range|between 0 and 1"
    r"|probability tensor|invalid multinomial|p_in >= 0|Number of elements of source|single nonzero"
)
_MESSAGE = "standin error: device-side assert triggered"
_has_asserted = False


def forget_assert():
    """Begin anew, as a new process does."""
    global _has_asserted
    _has_asserted = False


def refuse_if_spoiled():
    if _has_asserted:
        raise RuntimeError(_MESSAGE)


@contextmanager
def asserting():
    """A context for a kernel of the CPU, some of whose errors spoil the device."""
    global _has_asserted
    try:
        yield
    except (IndexError, RuntimeError) as error:
        if not _ASSERTED.search(str(error)):
            raise
        _has_asserted = True
        raise RuntimeError(_MESSAGE) from error
