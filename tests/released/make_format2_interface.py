"""Writes format2/names.json and format2/flags.json: what is new or changed since format 1. For commit 6eaf474 alone:

python -m tests.released.make_format2_interface
"""

import json

from tests.released import interface, make_interface
from tests.released.trainings import FORMAT1

FORMAT2 = FORMAT1.with_name("format2")


def changed(now, before):
    return {key: value for key, value in json.loads(json.dumps(now)).items() if before.get(key) != value}


if __name__ == "__main__":
    make_interface.NAMES["nnlo.data.sources"] = "as_data"
    names = changed(make_interface.describe_names(), json.loads((FORMAT1 / "names.json").read_text()))
    (FORMAT2 / "names.json").write_text(make_interface.as_lines(names) + "\n")
    flags = [
        f'"{command}": {make_interface.as_lines(new)}'
        for command, before in json.loads((FORMAT1 / "flags.json").read_text()).items()
        if (new := changed(interface.describe_flags(command), before))
    ]
    (FORMAT2 / "flags.json").write_text("{\n" + ",\n".join(flags) + "\n}\n")
