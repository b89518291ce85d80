"""Lists of files."""

from __future__ import annotations

import os
from pathlib import Path

import h5py
import pytest

from nnlo.data.lists import read_list, resolve_files
from nnlo.doctor.files import find_data_files
from nnlo.drivers import TrainingDriver
from nnlo.errors import DataError


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder of lists, and another one that is the current one; `both.h5` is in each."""
    for where in ("lists/sub", "here"):
        (tmp_path / where).mkdir(parents=True)
    for name in ("lists/a.h5", "lists/sub/b.h5", "lists/both.h5", "here/c.h5", "here/both.h5"):
        (tmp_path / name).touch()
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path / "lists"


def listed(folder, content):
    (folder / "x.list").write_bytes(content)
    return read_list(folder / "x.list", "--train-data")


def test_names_are_relative_to_the_list_or_else_to_the_current_folder(folder):
    elsewhere = str(folder.parent / "here" / "c.h5")
    found = listed(folder, f"a.h5\nsub/b.h5\nc.h5\nboth.h5\nnowhere.h5\n{elsewhere}\n".encode())
    inside = [str(folder / name) for name in ("a.h5", "sub/b.h5", "both.h5")]
    assert found == [*inside[:2], "c.h5", inside[2], "nowhere.h5", elsewhere]


def test_a_list_given_by_a_relative_name(folder):
    (folder / "x.list").write_text("a.h5\n")
    found = read_list("../lists/x.list", "--train-data")
    assert [Path(name).resolve() for name in found] == [(folder / "a.h5").resolve()]


@pytest.mark.parametrize("ending", ["\n", "\r\n"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_comments_blank_lines_and_line_endings(folder, ending, mark):
    content = mark + ending.join(["a.h5", "", "# a.h5", "  # b.h5", "  both.h5  ", "\t", "with # mark.h5"])
    assert listed(folder, content.encode()) == [str(folder / "a.h5"), str(folder / "both.h5"), "with # mark.h5"]


def test_names_in_any_script_and_with_odd_breaks(folder, monkeypatch):
    monkeypatch.setenv("LC_ALL", "C")
    assert listed(folder, "données\u2028é.h5\nx\x0by.h5\n".encode()) == ["données\u2028é.h5", "x\x0by.h5"]


@pytest.mark.parametrize("content", [b"", b"\n \r\n", b"# nothing\n"])
def test_an_empty_list(folder, content):
    with pytest.raises(DataError, match=r"^--train-data .*x\.list: the list is empty: write one path per line$"):
        listed(folder, content)


@pytest.mark.parametrize("content", [b"\x89PNG\r\n\x1a\n\0\0", b"a\0b.h5\n", b"\xff\xfe\n"])
def test_a_list_that_is_no_text(folder, content):
    with pytest.raises(
        DataError, match=r"^--train-data .*: not UTF-8 text .*: give an HDF5 file, .* one path per line$"
    ):
        listed(folder, content)


@pytest.fixture
def data(folder):
    """In the current folder, `data` with three HDF5 files, of which one has a user block, among other files."""
    Path("data/sub").mkdir(parents=True)
    for name in ("b.h5", "a.h5", "sub/d.h5", ".hidden.h5"):
        h5py.File(f"data/{name}", "w").close()
    h5py.File("data/c.mat", "w", userblock_size=1024).close()
    Path("data/README").write_text("a.h5\n")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("data/a.h5", ["a.h5"]),
        ("data/c.mat", ["c.mat"]),
        ("data", ["a.h5", "b.h5", "c.mat"]),
        ("data/*.h5", ["a.h5", "b.h5"]),
        ("data/**/*.h5", ["a.h5", "b.h5", "sub/d.h5"]),
        ("$PLACE/[b-z].h5", ["b.h5"]),
        ("data/b.h5,data/sub", ["b.h5", "sub/d.h5"]),
    ],
)
def test_a_file_a_folder_or_a_glob(data, monkeypatch, source, expected):
    monkeypatch.setenv("PLACE", "data")
    files = [f"data/{name}" for name in expected]
    assert resolve_files(source, "") == files
    assert find_data_files(Path(source)) == files


def test_a_glob_that_the_shell_has_expanded(folder):
    names = [f"run{number:03}.h5" for number in range(600)] + ["x$y.h5", "z[1],lr=2.h5"]
    for name in names:
        Path(name).touch()
    given = TrainingDriver.command().parse(["--train-data", *reversed(names), "--batch", "3"])
    assert resolve_files(given["train_data"], "") == names
    assert TrainingDriver.command().parse(["--train-data", str(given["train_data"]), "--batch", "3"]) == given


def test_globs_quotes_and_variables_in_lines(folder, monkeypatch):
    monkeypatch.setenv("SUB", str(folder / "sub"))
    found = listed(folder, b"""*.h5\n"a.h5";;\n'$SUB/b.h5'\n${SUB}/*\nsub\\b.h5\n""\nc.h?\nroot://host/$x?a=1\n""")
    inside = ["a.h5", "both.h5", "a.h5", "sub/b.h5", "sub/b.h5", "sub/b.h5"]
    assert found == [*(str(folder / name) for name in inside), "c.h5", "root://host/$x?a=1"]


@pytest.mark.parametrize("name", ["[a].h5", "*.h5", "$HOME.h5", "$NOT_SET.h5", '"a.h5"', "a,b.h5"])
def test_the_name_of_an_existing_file_is_taken_literally(folder, name):
    h5py.File(folder / name, "w").close()
    assert listed(folder, name.encode()) == read_list(folder / name, "") == [str(folder / name)]


def test_an_unset_variable_in_a_line(folder):
    with pytest.raises(DataError, match=r"x\.list: the variable \$NOT_SET in .* is not set"):
        listed(folder, b"$NOT_SET/a.h5")


def test_a_list_from_a_pipe(folder):
    reader, writer = os.pipe()
    os.write(writer, b"c.h5\n")
    os.close(writer)
    with open(reader):
        assert read_list(f"/dev/fd/{reader}", "") == ["c.h5"]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("nowhere", "--train-data nowhere: No such file or directory: give an HDF5 file"),
        ("*.hdf", r"no file matches '\*\.hdf'"),
        ("c.h5,gone.h5", "no file matches 'gone.h5'"),
        ("..", r"no HDF5 file in '\.\.': for files in subfolders"),
    ],
)
def test_nothing_to_read(folder, source, message):
    with pytest.raises(DataError, match=message):
        read_list(source, "--train-data")


def test_lists_in_python(folder):
    (folder / "x.list").write_text("a.h5\n")
    assert resolve_files(None, "") == []
    assert resolve_files(folder / "x.list", "") == resolve_files(str(folder / "x.list"), "") == [str(folder / "a.h5")]
    assert resolve_files(("a.h5", Path("b.h5")), "") == ["a.h5", "b.h5"]
    assert resolve_files(["*.h5", "tree[0]"], "") == ["both.h5", "c.h5", "tree[0]"]
