"""The supervisor's decisions, with a shell script in place of a launcher and its job."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import psutil
import pytest

from nnlo.errors import OptionsError, TrainingError
from nnlo.runtime.status import read_attempts, read_status
from nnlo.supervisor import attempt, probes, restarts
from nnlo.supervisor.command import supervise
from nnlo.supervisor.hostfile import fill_command, read_hosts

#: `say STATE [FIELDS]` writes the status as rank 0 would; $n is the number of the attempt.
PRELUDE = """
job=${NNLO_ATTEMPT%%:*}; n=${job#*-}
say() { echo '{"job": "'$job'", "stall_timeout": 0.1, "state": "'$1'"'"$2"'}' > new; mv new cp/status.json; }
await_request() { until grep -q $job'", "save": true' cp/supervisor.lock; do sleep 0.05; done; }
beat() { echo '{"job": "'$job'", "beat": '$1', "samples": '$2'}' > new; mv new cp/lock; }
"""


@pytest.fixture(autouse=True)
def alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a folder of its own and outside of Slurm. No host is pinged: each answers unless a file says otherwise."""

    def connect(address: tuple[str, int], timeout: float) -> None:
        raise TimeoutError if (tmp_path / f"{address[0]}.down").exists() else ConnectionRefusedError

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.setattr(probes.socket, "create_connection", connect)
    monkeypatch.setattr(probes.socket, "getaddrinfo", lambda name, port, **_: [((name, port),)])
    monkeypatch.setattr(restarts, "_FIRST_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(restarts, "_POLL_SECONDS", 0.02)


def run(script: str, *flags: str) -> int:
    return supervise(["--checkpoint", "cp", *flags, "--", "bash", "-c", PRELUDE + script])


def causes() -> list[str]:
    return [entry["cause"] for entry in read_attempts(Path("cp"))]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("first", "code", "expected"),
    [
        ("say running; exit 0", 0, ["lost", "done"]),
        ("kill -KILL $$", 0, ["lost", "done"]),
        ("say done; exit 137", 0, ["lost", "done"]),
        ("say preempted; exit 85", 0, ["preempted", "done"]),
        ("""say failed ', "cause": "stall"'; exit 1""", 0, ["stall", "done"]),
        ("""say running; echo '{"job": "'$job'", "beat": 1}' > cp/lock; sleep 60""", 0, ["stall", "done"]),
        ("""say failed ', "cause": "exception", "exit_code": 1'; exit 137""", 1, ["exception"]),
        ("""say failed ', "cause": "usage", "exit_code": 2'; exit 0""", 2, ["usage"]),
        ("""say preempted ', "cause": "storage", "exit_code": 1'; exit 1""", 1, ["storage"]),
        ("""say failed ', "cause": "io"'; exit 1""", 0, ["io", "done"]),
        ("exit 3", 0, ["not launched", "done"]),
        (f"{sys.executable} -c 'import nnlo; exit(3)'", 3, ["exception"]),
        ("exit 0", 2, ["usage"]),
    ],
)
def test_what_is_repeated(first: str, code: int, expected: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "_MIN_STALL_SECONDS", 0.0)
    assert run(f"if [ $n = 1 ]; then {first}; else say done; fi") == code
    assert causes() == expected


def test_it_gives_up_without_newer_checkpoints_and_leaves_no_process() -> None:
    script = """setsid sleep 60 & echo $! >> orphans; say running; [ $n = 3 ] && say running ', "has_saved": true'"""
    with pytest.raises(TrainingError, match="giving up after 2 restarts without a newer checkpoint"):
        run(script, "--max-restarts", "2")
    assert causes() == ["lost"] * 5
    assert read_status(Path("cp"))["state"] == "failed"
    orphans = set(map(int, Path("orphans").read_text().split()))
    running = [process for process in psutil.process_iter(["environ"]) if process.pid in orphans]
    assert len(orphans) == 5 and not any(process.info["environ"] for process in running)


@pytest.mark.parametrize("state", ["running", "done"])
def test_lost_work_is_told_only_of_the_watched_training(state: str, capsys: pytest.CaptureFixture[str]) -> None:
    dies = f"""say {state}; echo '{{"job": "'$job'", "samples": 7}}' > cp/lock; exit 137"""
    assert run(f"if [ $n = 1 ]; then {dies}; else say done; fi") == 0
    assert re.findall(r"(\d+) samples", capsys.readouterr().err) == ["7"] * (state == "running")


def test_a_failing_launcher_is_tried_again_with_growing_pauses(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("exit 3") == 3
    assert causes() == ["not launched"] * 4
    assert re.findall("trying again in (.*) s", capsys.readouterr().err) == ["0.01", "0.02", "0.04"]


@pytest.mark.parametrize(
    ("script", "code"),
    [
        pytest.param("say running; kill $PPID; await_request; say preempted", 85, id="saves"),
        pytest.param("say running; kill $PPID; await_request; exit 137", 1, id="dies"),
        pytest.param(
            """say running; kill $PPID; await_request; say preempted ', "checkpoint": "000001", "cause": "storage"' """,
            1,
            id="finds no room",
        ),
        pytest.param("kill $PPID; sleep 60", 1, id="has not begun"),
        pytest.param(
            """say running; beat 1 1; (await_request; say preempted; echo '{"job": "'$job'"}' > cp/lock) &
            kill $PPID $$""",
            85,
            id="outlives its shell",
        ),
    ],
)
def test_exit_code_85_means_a_checkpoint(script: str, code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restarts, "_EXIT_SECONDS", 0.1)
    assert run(script) == code


@pytest.mark.parametrize(
    ("silent", "stands_still", "expected"),
    [(["b"], False, ["done"]), (["a", "b"], True, ["done"]), (["b"], True, ["host lost", "done"])],
)
def test_the_heartbeat_outranks_pings(
    silent: list[str], stands_still: bool, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_silent(*_: object) -> list[str]:
        if not Path("cut").exists():
            return []
        Path("cut").unlink()
        return silent

    monkeypatch.setattr(probes.HostProbes, "find_silent", find_silent)
    monkeypatch.setattr(attempt.Attempt, "stands_still", lambda *_: stands_still)
    monkeypatch.setattr(probes, "_PING_SECONDS", 0.02)
    Path("hosts").write_text("a 1\nb 1\n")
    cut = "touch cut; while [ -e cut ]; do sleep 0.02; done"
    script = f"if [ $n = 1 ]; then say running; beat 1 1; {cut}; fi; say done # {{hosts}}"
    assert run(script, "--hosts", "hosts", "--ssh", "true") == 0
    assert causes() == expected


def test_a_name_is_resolved_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probes, "_PING_SECONDS", 0.01)
    with mock.patch.object(probes.socket, "getaddrinfo", return_value=[(("a", 9),)]) as resolve:
        pinger = probes.HostPinger("a", timeout=1)
        pinger.wait_for_verdict(time.monotonic() + 0.05)
        pinger.stop()
    assert pinger.has_answered and resolve.call_count == 1


def test_a_node_that_slurm_has_taken_stays_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def ask(*command: str) -> str:
        return {"scontrol": command[-1].replace(",", " "), "squeue": "a,c", "sinfo": "b idle"}[command[0]]

    monkeypatch.setattr(restarts.slurm, "_ask", ask)
    monkeypatch.setattr(probes, "_PING_SECONDS", 0.02)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a,b,c")
    assert run("echo {hosts} > seen; say done") == 0
    assert Path("seen").read_text() == "a,c\n"


@pytest.fixture
def allocation(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a Slurm job whose steps are the lines of the file `steps`, and in which `./srun SECONDS` only waits."""

    def ask(*command: str) -> str:
        if "--steps" in command:
            return Path("steps").read_text()
        return {"scontrol": "a", "squeue": "a", "sinfo": "a alloc"}[command[0]]

    Path("steps").write_text("7.batch\n7.0\n")
    Path("srun").write_text("#!/bin/bash\nsleep $1 & wait\n")
    Path("srun").chmod(0o755)
    monkeypatch.setattr(restarts.slurm, "_ask", ask)
    monkeypatch.setattr(probes, "_PING_SECONDS", 0.02)
    monkeypatch.setattr(attempt, "STEP_SECONDS", 0.2)
    monkeypatch.setattr(attempt, "_STEP_CHECK_SECONDS", 0.02)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a")
    monkeypatch.delenv("SLURM_OVERLAP", raising=False)


@pytest.mark.usefixtures("allocation")
def test_a_restart_may_use_the_cores_of_the_lost_step() -> None:
    assert run("echo ${SLURM_OVERLAP:-no} >> seen; say running; [ $n = 1 ] || say done") == 0
    assert Path("seen").read_text().split() == ["no", "1"]


@pytest.mark.usefixtures("allocation")
def test_a_step_that_never_starts_counts_as_failed() -> None:
    assert run("echo 7.TBD >> steps; ./srun 60; say done", "--max-restarts", "1") == 1
    assert causes() == ["not launched"] * 2
    assert "Slurm has not started srun's step" in read_status(Path("cp"))["error"]


@pytest.mark.usefixtures("allocation")
@pytest.mark.parametrize("start", ["echo 7.1 >> steps; ./srun 0.6", "sleep 0.6"], ids=["in the step", "before srun"])
def test_a_slow_start_has_no_limit(start: str) -> None:
    assert run(f"{start}; say done") == 0
    assert causes() == ["done"]


@pytest.mark.slow
def test_it_follows_the_hosts() -> None:
    Path("hosts").write_text("a 2\nb 1\nrefusing 1\n")
    script = """
    echo {hosts} {ranks} $(cat {hostfile}) >> seen
    say running
    case $n in 1) touch b.down;; 2) echo 'c' >> hosts;; 3) say done; exit;; esac
    await_request; say preempted; exit 85
    """
    assert run(script, "--hosts", "hosts", "--host-timeout", "1", "--ssh", "sh -c 'test $0 != refusing'") == 0
    assert Path("seen").read_text().splitlines() == ["a,b 3 a a b", "a 2 a a", "a,c 3 a a c"]
    assert causes() == ["host lost", "resized", "done"]


@pytest.mark.parametrize(
    ("text", "expected"), [("a:2 # big\n\nb\nb\n", "a:2\nb:2\n"), ("a slots=2\nb slots=0\n", "a slots=2\n")]
)
def test_the_hostfile_keeps_a_launchers_syntax(text: str, expected: str) -> None:
    Path("hosts").write_text(text)
    fill_command(["launch", "{hostfile}"], read_hosts(Path("hosts")), Path("filled"))
    assert Path("filled").read_text() == expected


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--checkpoint cp mpirun", "give the job's command after --"),
        ("-- true", "give --checkpoint"),
        ("--checkpoint cp -- echo {ranks}", "give --hosts"),
        ("--checkpoint cp --hosts hosts -- true", "pass them on"),
        ("--checkpoint cp --hosts hosts -- echo {hosts}", "line 1: write a host and its ranks"),
        ("--checkpoint cp --requeue -- true", "is for a Slurm job"),
        ("--checkpoint cp -- ./nothing", "No such file"),
    ],
)
def test_wrong_use(line: str, message: str) -> None:
    Path("hosts").write_text("-oProxy many\n")
    with pytest.raises(OptionsError, match=message):
        supervise(line.split())


def test_it_does_not_import_torch() -> None:
    subprocess.run([sys.executable, "-c", "import sys, nnlo.main; sys.exit('torch' in sys.modules)"], check=True)
