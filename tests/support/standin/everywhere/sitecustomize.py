"""With this folder and the repository on PYTHONPATH, every Python process has the stand-in, as on a host with GPUs."""

import tests.support.standin  # noqa: F401
