"""The job scripts of examples/ are shell, name flags that exist, and make the line that they say."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

from nnlo import Algo
from nnlo.algos import MODES, Pattern
from nnlo.drivers import ExperimentDriver, OptimizationDriver, TrainingDriver
from nnlo.errors import Preempted
from nnlo.manager.devices import VisibleDevices, choose_devices
from nnlo.topology import Topology
from nnlo.training.config.devices import DeviceArguments

EXAMPLES = Path(__file__).parents[3] / "examples"
SCRIPTS = sorted(EXAMPLES.glob("*/*.sh"))


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_a_script_is_shell_that_can_be_run(script: Path) -> None:
    assert script.stat().st_mode & 0o111
    done = subprocess.run(["bash", "-n", script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_what_a_driver_is_told_exists(script: Path) -> None:
    commands = TrainingDriver.command(), OptimizationDriver.command(), ExperimentDriver.command()
    known = {flag for line in commands for action in line.parser._actions for flag in action.option_strings}
    told = re.findall(r"(?:Training|Optimization)Driver (.*(?:\\\n.*)*)", script.read_text())
    assert set(re.findall(r"(?<!\S)--[a-z][a-z-]+", " ".join(told))) <= known


@pytest.mark.parametrize(
    "script", [path for path in SCRIPTS if path.parent.name != "hosts"], ids=lambda path: path.name
)
def test_every_line_that_a_site_changes_says_what_it_is(script: Path) -> None:
    """Those of the batch system, and the variables at the top."""
    lines = re.findall(r"^(?:#(?:SBATCH|BSUB|PBS) .*|[A-Z]+=.*)$", script.read_text(), re.MULTILINE)
    assert len(lines) > 5
    for line in lines:
        assert re.search(r"\S +# \S", line) or "-name=" in line or line.startswith(("#BSUB", "#PBS")), line


def test_the_line_for_jsrun(tmp_path: Path) -> None:
    """With a jsrun that tells what it was called with."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "activate").write_text(f"PATH={tmp_path}/bin:$PATH\n")
    fake = tmp_path / "bin" / "jsrun"
    fake.write_text('#!/bin/bash\necho "$@"\n')
    fake.chmod(0o755)
    given = {"VENV": str(tmp_path), "LSB_JOBID": "77", "NODES": "4", "PATH": "/usr/bin:/bin"}
    said = subprocess.run([EXAMPLES / "lsf" / "train.sh"], env=given, capture_output=True, text=True, check=True).stdout
    assert said.startswith("--nrs 4 --rs_per_host 1 --tasks_per_rs 6 --cpu_per_rs ALL_CPUS --gpu_per_rs ALL_GPUS ")
    assert " --smpiargs=-disable_gpu_hooks env -u OMP_NUM_THREADS TrainingDriver --trial-name 77 " in said
    assert " --device cuda " in said
    assert said.endswith("checkpoints/77 --restore auto --model mnist --split-batches\n")


SLURM_SCRIPTS = [path for path in SCRIPTS if path.parent.name == "slurm"]


def test_a_requeued_job_keeps_its_log() -> None:
    assert [path.name for path in SLURM_SCRIPTS if "\n#SBATCH --open-mode=append " not in path.read_text()] == []


def run_at_a_site(script: Path, folder: Path, *arguments: str, **variables: str) -> str:
    """What the script calls srun with, in a job of two nodes at a site with Cray's MPI."""
    (folder / "bin").mkdir()
    (folder / "bin" / "activate").write_text(f"PATH={folder}/bin:$PATH\n")
    programs = {
        "srun": 'echo "$@"; [ -z "$SLURM_HOSTFILE" ] || cp "$SLURM_HOSTFILE" placed',
        "scontrol": '[ "$1 $2" = "show hostnames" ] && tr , "\\n" <<< "$3"',
        "nnlo": '[ "$*" = pmi ] && echo cray_shasta',
    }
    for name, program in programs.items():
        (folder / "bin" / name).write_text(f"#!/bin/bash\n{program}\n")
        (folder / "bin" / name).chmod(0o755)
    given = {"VENV": str(folder), "PATH": "/usr/bin:/bin", "SLURM_JOB_ID": "7"}
    given |= {"SLURM_JOB_NUM_NODES": "2", "SLURM_JOB_NODELIST": "a,b", "SLURM_NTASKS_PER_NODE": "5", **variables}
    command = [script, *arguments]
    return subprocess.run(command, env=given, cwd=folder, capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize(("chosen", "plugin"), [({}, "cray_shasta"), ({"PMI": "pspmix"}, "pspmix")])
@pytest.mark.parametrize(
    "script", [path for path in SLURM_SCRIPTS if "mpirun" not in path.name], ids=lambda path: path.name
)
def test_the_line_for_srun(script: Path, chosen: dict[str, str], plugin: str, tmp_path: Path) -> None:
    said = run_at_a_site(script, tmp_path, **chosen)
    assert said.startswith(f"--mpi={plugin} --kill-on-bad-exit ")
    assert (" --device cuda " in said) == ("#SBATCH --gpus" in script.read_text())


@pytest.mark.parametrize(("nodes", "gpus"), [("a,b,c", 4), ("a,b", 1), ("a", 2)])
def test_each_node_gets_a_server_and_a_worker_with_all_its_gpus(nodes: str, gpus: int, tmp_path: Path) -> None:
    names = nodes.split(",")
    job = {"SLURM_JOB_NODELIST": nodes, "SLURM_JOB_NUM_NODES": str(len(names)), "SLURM_NTASKS_PER_NODE": str(gpus + 1)}
    said = run_at_a_site(EXAMPLES / "slurm" / "train_servers.sh", tmp_path, **job)
    hosts = (tmp_path / "placed").read_text().splitlines()
    assert f" --ntasks={len(hosts)} --distribution=arbitrary " in said
    assert f" --n-servers {len(names)} --n-processes {gpus} " in said
    topology = Topology.of(len(hosts), processes=gpus, servers=len(names))
    assert [hosts[node.rank] for node in topology.nodes if not node.worker] == names
    teams = [topology.nodes[lead].team for lead in topology.leads]
    assert [{hosts[rank] for rank in team} for team in teams] == [{name} for name in names]
    visible = [VisibleDevices(host, "", gpus) for host in hosts]
    trainers = [rank for team in teams for rank in team]
    devices = choose_devices(DeviceArguments(device="cuda"), visible, trainers, validators=[0])
    assert len({(hosts[rank], devices[rank]) for rank in trainers}) == len(names) * gpus
    assert set(devices[1 : len(names)]) <= {"cpu"}


@pytest.mark.parametrize(
    ("arguments", "has_server"),
    [
        *((f"--mode {mode}", Algo(mode=mode).algorithm.pattern is Pattern.SERVER) for mode in MODES),
        ("--mode=easgd --epochs 1", True),
        ("--mode sgd", True),
        ("--mode sign --exchange collective", False),
        ("--mode vote --config collective.yaml", False),
    ],
)
def test_rank_zero_of_the_script_for_gpus_trains_unless_it_is_a_server(
    arguments: str, has_server: bool, tmp_path: Path
) -> None:
    said = run_at_a_site(EXAMPLES / "slurm" / "train_gpus.sh", tmp_path, *arguments.split())
    flags = "" if has_server else "--master-trains "
    assert said.endswith(f" TrainingDriver --device cuda {flags}--trial-name 7 --output results {arguments}\n")


def test_the_script_for_gpus_lets_rank_0_train_without_a_mode(tmp_path: Path) -> None:
    said = run_at_a_site(EXAMPLES / "slurm" / "train_gpus.sh", tmp_path, "--model", "cifar10")
    assert said.endswith(" --device cuda --master-trains --trial-name 7 --output results --model cifar10\n")


@pytest.mark.parametrize(("nodes", "ranks"), [(3, 13), (1, 5)])
def test_a_search_on_gpus_has_one_more_rank_than_gpus(nodes: int, ranks: int, tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "activate").write_text(f"PATH={tmp_path}/bin:$PATH\n")
    fake = tmp_path / "bin" / "srun"
    fake.write_text('#!/bin/bash\necho "$@"\n')
    fake.chmod(0o755)
    given = {"VENV": str(tmp_path), "PATH": "/usr/bin:/bin"}
    given |= {"SLURM_JOB_NUM_NODES": str(nodes), "SLURM_NTASKS_PER_NODE": "5"}
    script = EXAMPLES / "slurm" / "search_gpus.sh"
    said = subprocess.run([script], env=given, capture_output=True, text=True, check=True).stdout
    assert f" --ntasks={ranks} " in said
    assert " OptimizationDriver --block-size 1 " in said


@pytest.mark.parametrize(("code", "is_submitted"), [(85, True), (0, False), (1, False)])
def test_the_job_for_pbs_submits_itself_again_after_a_preemption(tmp_path: Path, code: int, is_submitted: bool) -> None:
    """With a supervisor that ends with `code` once it is told to stop, and a qsub that notes its arguments."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "activate").write_text(f"PATH={tmp_path}/bin:$PATH\n")
    programs = {"nnlo": f"trap 'exit {code}' TERM; echo $@; while true; do sleep 0.05; done", "qsub": "echo qsub $@"}
    for name, program in programs.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{program}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    (tmp_path / "nodes").write_text("a\nb\nb\n")
    given = {"VENV": str(tmp_path), "PBS_O_WORKDIR": str(tmp_path), "PBS_NODEFILE": "nodes", "PBS_JOBID": "77.server"}
    given |= {"STOP_AFTER": "0.5", "PATH": "/usr/bin:/bin"}
    done = subprocess.run([EXAMPLES / "pbs" / "train.sh"], env=given, capture_output=True, text=True, check=False)
    assert done.returncode == code, done
    assert done.stdout.startswith("supervise --checkpoint checkpoints/77 -- mpiexec -n 8 --ppn 4 ")
    assert ("qsub -W depend=afterany:77.server -v RUN=77 examples/pbs/train.sh" in done.stdout) == is_submitted


def run_with_programs(
    command: list[str | Path], programs: dict[str, str], folder: Path, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a job script in an environment whose `programs` are these lines of shell."""
    (folder / "bin").mkdir()
    (folder / "bin" / "activate").touch()
    for name, program in programs.items():
        (folder / "bin" / name).write_text(f"#!/bin/bash\n{program}\n")
        (folder / "bin" / name).chmod(0o755)
    given = {"VENV": str(folder), "PATH": f"{folder}/bin:/usr/bin:/bin", **variables}
    return subprocess.run(command, env=given, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("code", "is_submitted"), [(85, True), (0, False), (1, False)])
def test_the_job_for_flux_submits_itself_again_after_saving(tmp_path: Path, code: int, is_submitted: bool) -> None:
    flux = f"case $1 in getattr | job) echo 77;; run) echo $@; exit {code};; *) echo $RUN $@;; esac"
    done = run_with_programs([EXAMPLES / "flux" / "train.sh"], {"flux": flux}, tmp_path)
    assert done.returncode == code, done
    assert done.stdout.startswith("run --nodes=2 --tasks-per-node=4 --signal=USR1@120 TrainingDriver ")
    assert " --checkpoint checkpoints/77 --restore auto " in done.stdout
    assert ("77 --parent batch examples/flux/train.sh" in done.stdout) == is_submitted


@pytest.mark.parametrize("gpus", ["0", "4"])
def test_the_job_for_flux_asks_for_its_gpus(tmp_path: Path, gpus: str) -> None:
    done = run_with_programs([EXAMPLES / "flux" / "train.sh"], {"flux": "echo $@"}, tmp_path, GPUS=gpus, RUN="77")
    launcher, driver = done.stdout.split(" TrainingDriver ")
    assert re.findall(r"--gpus\S+", launcher) == ([] if gpus == "0" else ["--gpus-per-node=4"])
    assert ("--device cuda" in driver) == (gpus != "0")


def test_the_submit_file_for_htcondor_passes_the_variables_that_its_script_reads() -> None:
    (passed,) = re.findall(r"^getenv = (.*)$", (EXAMPLES / "htcondor" / "train.sub").read_text(), re.MULTILINE)
    read = re.findall(r"\$\{(\w+):-", (EXAMPLES / "htcondor" / "train.sh").read_text())
    assert "TRAIN" in read
    assert {*read, "NNLO_DATA", "OMP_NUM_THREADS"} <= set(passed.split(", "))


def test_the_job_for_htcondor_exits_with_the_code_that_starts_it_again(tmp_path: Path) -> None:
    lines = (EXAMPLES / "htcondor" / "train.sub").read_text()
    settings = dict(re.findall(r"^(\w+) = (.*)$", lines, re.MULTILINE))
    command = [EXAMPLES.parent / settings["executable"], "77_0"]
    done = run_with_programs(command, {"mpirun": f"echo $@; exit {Preempted.exit_code}"}, tmp_path)
    assert done.returncode == int(settings["checkpoint_exit_code"]), done
    assert " --checkpoint checkpoints/77_0 --restore auto " in done.stdout


#: Ends with the exit code CODE, and if WAITS is set, only once it is told to.
LAUNCHER = """#!/bin/bash
trap 'exit $CODE' USR1
touch begun
[ "$WAITS" ] || exit $CODE
while true; do sleep 0.05; done
"""


@pytest.mark.parametrize(
    ("told", "code", "array", "queued"),
    [
        (True, 85, {}, "7"),
        (True, 85, {"SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "3"}, "7_3"),  # its last task has its number
        (True, 10, {}, "7"),  # MPICH, if the ranks were still starting
        (True, 138, {}, "7"),  # Open MPI
        (True, 1, {}, None),  # no checkpoint could be written
        (True, 0, {}, None),
        (False, 85, {}, "7"),  # another rank was told
        (False, 11, {}, None),
    ],
)
def test_a_job_is_queued_again_if_it_was_told_to_leave(
    told: bool, code: int, array: dict[str, str], queued: str | None, tmp_path: Path
) -> None:
    for name, text in {"launcher": LAUNCHER, "scontrol": "#!/bin/bash\necho $* > queued\n", "bin/activate": ""}.items():
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
    own = {"VENV": str(tmp_path), "LAUNCH": "launcher", "CODE": str(code), "WAITS": "yes" if told else ""}
    env = {**os.environ, **own, **array, "SLURM_JOB_ID": "7", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    with subprocess.Popen(["bash", EXAMPLES / "slurm" / "requeue.sh"], env=env, cwd=tmp_path) as job:
        deadline = time.monotonic() + 20
        while told and not (tmp_path / "begun").exists():
            assert time.monotonic() < deadline
            time.sleep(0.01)
        if told:
            time.sleep(0.2)  # until the script waits
            job.send_signal(signal.SIGUSR1)
        job.wait(20)
    found = tmp_path / "queued"
    assert (found.read_text() if found.exists() else None) == (queued and f"requeue {queued}\n")
