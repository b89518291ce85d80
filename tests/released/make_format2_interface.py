"""Writes format2/names.json and format2/flags.json: what is new or changed since format 1. For commit a72b3e98 alone:

python -m tests.released.make_format2_interface
"""

import json

from tests.released import interface, make_interface
from tests.released.make_format1 import check_release
from tests.released.trainings import FORMAT1

RELEASE = "a72b3e98"
FORMAT2 = FORMAT1.with_name("format2")
NEW_NAMES = {
    "nnlo.data.sources": "as_data",
    "nnlo.drivers.MPIGDriver": "main",
    "nnlo.model.builder": "ModelBuilder ModelPytorch ModelFromJson",
    "nnlo.models.gan": "get_model get_datasets get_optimizer training_step validation_step",
    **{f"nnlo.models.{name}": "get_model" for name in ("density", "gan3d", "lenet", "vanilla_cnn")},
}


def changed(now, before):
    return {key: value for key, value in json.loads(json.dumps(now)).items() if before.get(key) != value}


def add_names():
    make_interface.EXPORTING += " nnlo.landscape nnlo.lidar"
    make_interface.NAMES |= NEW_NAMES
    make_interface.ALL_MEMBERS += " ModelFromJson FloorPlan Lidar Navigator Scans Survey Drive"


def store_changes(names, earlier_folders, folder):
    """Write the names and flags that the earlier releases lack, or describe otherwise."""
    names = changed(names, interface.read_names(earlier_folders))
    (folder / "names.json").write_text(make_interface.as_lines(names) + "\n")
    flags = [
        f'"{command}": {make_interface.as_lines(new)}'
        for command, before in interface.read_flags(earlier_folders).items()
        if (new := changed(interface.describe_flags(command), before))
    ]
    (folder / "flags.json").write_text("{\n" + ",\n".join(flags) + "\n}\n")


if __name__ == "__main__":
    check_release(RELEASE)
    del interface.COMMANDS["nnlo supervise"]  # which came later
    add_names()
    store_changes(make_interface.describe_names(), [FORMAT1], FORMAT2)
