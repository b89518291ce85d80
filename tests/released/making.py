"""Writes the stored files of a release. `make_v0_15_0.py` shows how; the scripts of earlier releases are in git."""

import contextlib
import io
import json
import re
import sys
import tarfile
import tempfile
from pathlib import Path

import nnlo
from tests.released.trainings import copy_inputs

ABSOLUTE_PATH = re.compile(rb"""(^|[\s"'=])/[\w.-]{2,}/[\w.-]{2,}""")


def check_release(version):
    if nnlo.__version__ != version:
        sys.exit(f"this Python imports nnlo {nnlo.__version__}: run the script with release {version}")


@contextlib.contextmanager
def scratch_folder():
    """Work in a new folder with a copy of format1/inputs."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        copy_inputs(folder)
        yield


def read_portable(path):
    """The content of a file. Two kinds of files name the folder that a job ran in: that becomes a relative path."""
    content = path.read_bytes()
    if path.name in ("status.json", "best_command.sh"):
        content = content.replace(bytes(Path.cwd()), b".")
    if found := ABSOLUTE_PATH.search(content):
        sys.exit(f"{path} holds an absolute path: {found[0]}")
    return content


def read_folder(folder, name):
    """The files by their paths below `name`, without the plots, which are large and which nothing reads."""
    paths = sorted(path for path in Path(folder).rglob("*") if path.is_file() and path.suffix != ".png")
    return {f"{name}/{path.relative_to(folder)}": read_portable(path) for path in paths}


def write_archive(path, files):
    """Checkpoints consist mostly of the same states of random generators: packed together, they shrink to 4 %."""
    with tarfile.open(path, "w:xz") as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))


def store_runs(folder, kind, names, begin, resume):
    """Store what `begin(name)` leaves in `stored` as KIND.tar.xz, and what `resume(name)` returns as KIND.json."""
    files = {}
    lines = []
    for name in names:
        with scratch_folder():
            begin(name)
            files |= read_folder("stored", name)
            lines.append(f"{json.dumps(name)}: {json.dumps(resume(name))}")
    write_archive(folder / f"{kind}.tar.xz", files)
    (folder / f"{kind}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
