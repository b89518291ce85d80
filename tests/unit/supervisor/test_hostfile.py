"""Host files in the syntax of MPICH and Open MPI."""

from pathlib import Path

import pytest

from nnlo.errors import OptionsError
from nnlo.supervisor import probes
from nnlo.supervisor.command import supervise
from nnlo.supervisor.hostfile import fill_command, read_hosts


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("text", "ranks", "filled"),
    [
        ("a:4 user=me binding=user:0,1", 4, "a:4 user=me binding=user:0,1"),
        ("a ifhn=a-ib", 1, "a ifhn=a-ib"),
        ("a:1\nb:2\na:1", 4, "a:1\nb:2\na:1"),
        ("a max_slots=4", 4, "a slots=4 max_slots=4"),
        ("a port=2222 max-slots=8 cpu = 4 // big", 4, "a slots=4 port=2222 max-slots=8"),
        ("a\nb count=2\na\n/* c\nd */", 4, "a slots=2\nb slots=2"),
        ("fd00::1 slots=2\nb\n^b", 2, "fd00::1 slots=2"),
    ],
)
def test_ranks_are_counted_and_other_words_passed_on(text, ranks, filled):
    Path("hosts").write_text(text)
    command = fill_command(["{ranks}", "{hostfile}"], read_hosts(Path("hosts")), Path("filled"))
    assert (int(command[0]), Path("filled").read_text()) == (ranks, f"{filled}\n")


@pytest.mark.parametrize("text", ["a slots=many", "a slots=-1", "a slots=", "a b"])
def test_a_bad_line_is_named(text):
    Path("hosts").write_text(f"/*\n*/\n{text}")
    with pytest.raises(OptionsError, match="line 3: write a host"):
        read_hosts(Path("hosts"))


@pytest.mark.slow
def test_open_mpi_has_a_rank_for_each_core_of_a_host_without_a_number(monkeypatch):
    def refuse(*_, **__):
        raise ConnectionRefusedError

    monkeypatch.setattr(probes.socket, "create_connection", refuse)
    monkeypatch.setattr(probes.socket, "getaddrinfo", lambda *_, **__: [(2, 1, 6, "", ("127.0.0.1", 9))])
    Path("hosts").write_text("a slots=2\nb username=me port=2222\n")
    Path("ssh").write_text(
        """[ $1 = a ] && exit; [ "$1 $2 $3 $4 $5" = "-l me -p 2222 b" ] && printf '# Socket,Core\n0,0\n0,0\n0,1\n1,0'"""
    )
    script = "(echo {ranks}; cat {hostfile}) > seen"
    supervise(["--checkpoint", "cp", "--hosts", "hosts", "--ssh", "sh ssh", "--", "sh", "-c", script])
    assert Path("seen").read_text() == "5\na slots=2\nb username=me port=2222\n"
