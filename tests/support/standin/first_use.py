"""Fails a test in which nnlo touches the device too early. With a single device, that would have no other symptom.

On a host with several GPUs, a rank that computes before it has chosen its own leaves a context on GPU 0. And asking
CUDA whether there is a GPU makes it read CUDA_VISIBLE_DEVICES, which a script may set in its first lines.
"""

import traceback

#: The ends of the paths of code that has to choose the device before it uses one. A user's script need not.
_COMMANDS = ("drivers/TrainingDriver.py", "drivers/OptimizationDriver.py", "nnlo/cli/landscape.py")
#: The same for the code that runs a script under `nnlo check`.
_CHECK = ("nnlo/check/command.py", "nnlo/check/job.py")
_is_in_use = False
_has_script_asked = False


class EarlyUse(BaseException):
    """Is no `Exception`, since nnlo goes on after some errors of the user's code."""


def forget_use():
    """Begin anew, as a new process does."""
    global _is_in_use, _has_script_asked
    _is_in_use = False
    _has_script_asked = False


def note_choice():
    global _is_in_use
    _is_in_use = True


def note_kernel():
    """Raises EarlyUse if a command of nnlo is the first to use the device, and has not chosen it."""
    global _is_in_use
    if not _is_in_use and any(path.endswith(_COMMANDS) for path in _list_callers()):
        raise EarlyUse("the device is used before this rank has chosen its own")
    _is_in_use = True


def is_available():
    """Raises EarlyUse if `nnlo check` asks before the script has begun."""
    global _has_script_asked
    for path in [] if _has_script_asked else _list_callers():
        if path.endswith(_CHECK):
            raise EarlyUse("nnlo asks for a device before the script's first line")
        if "runpy" in path:
            _has_script_asked = True
            break
    return True


def _list_callers():
    """The files of the functions that are running, the innermost first."""
    return [frame.f_code.co_filename for frame, _ in traceback.walk_stack(None)]
