"""Follows a page of the manual in the current folder, on the devices that this process sees.

python -m tests.support.device_pages PAGE FOLDER_OF_COMMANDS
"""

import sys
from pathlib import Path

from tests.support.pages import Reader

#: For one block of commands. The stand-in runs each kernel through Python, so the tutorial takes minutes.
TIMEOUT = 600.0

if __name__ == "__main__":
    page, commands = map(Path, sys.argv[1:])
    # A page may start more ranks than this host has GPUs.
    Reader(Path.cwd(), first=[commands], tolerated=["share a GPU"], timeout=TIMEOUT).follow(page)
