"""Resets nnlo's logger between the tests that share a process."""

import logging

from nnlo.logs import LOG


def reset_log() -> None:
    """As in a new process: a driver that an earlier test has run leaves its level, and a handler of a closed stream."""
    for handler in LOG.handlers:
        if type(handler).__module__ == "nnlo.logs":
            handler.close()
    LOG.handlers = []
    LOG.propagate = True
    LOG.setLevel(logging.NOTSET)
