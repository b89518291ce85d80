"""Training over several hosts: ranks of one host exchange through memory that they share, the others by messages."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.helpers.hosts import SUBNET, Hosts, missing
from nnlo.data.prepare import prepare
from nnlo.drivers import ExperimentDriver
from tests.mpi.launch import IMPLEMENTATIONS, MARKER, available, environment_of, forking, forking_prefix, processes_of
from tests.support.experiments import results

SECONDS = 200
pytestmark = pytest.mark.timeout(600)
DIGITS = 1437  # scikit-learn's, of which TrainingDriver trains on so many


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    if reason := missing():
        pytest.skip(reason)
    with Hosts(2, slots=3) as made:
        yield made


def test_a_tree_of_masters_lies_across_hosts(hosts: Hosts, tmp_path: Path) -> None:
    """h1 has the ranks 0 to 2, h2 the others; `--transport shm` is refused where ranks of a host share no memory."""
    train = forking(
        ["TrainingDriver", "--model", "mlp", "--epochs", "2", "--output", str(tmp_path), "--transport", "shm"]
    )
    environment = {**os.environ, "HOME": str(tmp_path)}
    done = subprocess.run(
        hosts.mpirun(6, [*train, "--n-masters", "2"]), env=environment, stdin=subprocess.DEVNULL, capture_output=True,
        timeout=SECONDS,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr.decode()
    (path,) = tmp_path.glob("*_history.json")
    history = json.loads(path.read_text())
    assert sorted(set(history["hosts"])) == ["h1", "h2"]
    assert history["epochs"][-1]["samples"] == 2 * DIGITS
    assert history["epochs"][-1]["val_acc"] > 0.6


@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_a_worker_of_the_other_host_may_be_lost(hosts: Hosts, tmp_path: Path) -> None:
    """And the job ends all the same, although MPI's own end would wait for it."""
    script = Path(__file__).parent / "scripts" / "dying.py"
    settings = json.dumps({"kills": [[4, 3, 4]], "signal": signal.SIGKILL, "algo": {}, "manager": {}})
    prefix, options = IMPLEMENTATIONS["openmpi"].prefix, ["--with-ft", "ulfm"]
    command = hosts.mpirun(5, forking([sys.executable, str(script), str(tmp_path), settings]), prefix, options)
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=SECONDS)
    assert done.returncode == 0, done.stderr.decode()
    found = json.loads((tmp_path / "found.json").read_text())
    assert [lost["rank"] for lost in found["history"]["lost"]] == [4]
    assert found["w"] == [-2.0] * len(found["w"])


@pytest.mark.sampled(1)
def test_servers_on_slow_links_give_the_weights_of_one_server(hosts: Hosts, mpi: str, tmp_path: Path) -> None:
    script = Path(__file__).parent / "scripts" / "slow_links.py"
    command = hosts.mpirun(6, forking([sys.executable, str(script)]), IMPLEMENTATIONS[mpi].prefix)
    hosts.limit("200mbit")
    try:
        done = subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, timeout=SECONDS)
    finally:
        hosts.limit(None)
    assert done.returncode == 0, done.stderr.decode()
    assert json.loads(done.stdout.splitlines()[-1]) == {"segmented_ranks": 6, "is_equal": True}


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize("team", [1, 2])
def test_servers_on_one_host_are_spread_as_the_warning_says(hosts: Hosts, mpi: str, team: int, tmp_path: Path) -> None:
    train = ["TrainingDriver", "--model", "mlp", "--epochs", "1", "--n-servers", "2", "--n-processes", str(team)]

    def run(name: str, options: list[str], listed: str = "") -> tuple[list[str], list[str]]:
        """The host of each rank, and the warnings."""
        program = forking([*train, "--output", str(tmp_path / name)])
        command = hosts.mpirun(6, program, IMPLEMENTATIONS[mpi].prefix, options)
        if listed:
            (hosts.folder / "hostfile").write_text(listed)
        environment = {**os.environ, "HOME": str(tmp_path)}
        done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=SECONDS)
        assert done.returncode == 0, done.stderr.decode()
        (path,) = (tmp_path / name).glob("*_history.json")
        history = json.loads(path.read_text())
        return history["hosts"], history.get("warnings", [])

    _, (warning,) = run("crowded", [])
    assert "2 servers share the link of h1, while h2 has no server" in warning
    flags = warning.partition("start the job by mpirun ")[2]
    if team == 1:
        assert run("spread", flags.split()) == (["h1", "h2"] * 3, [])
    else:
        placed = ["h1", "h2", "h1", "h1", "h2", "h2"]
        others = re.sub("^(-f|--hostfile) FILE", "", flags)  # the command has that flag already
        assert run("spread", others.split(), "\n".join([*placed, ""])) == (placed, [])


# Three hosts, two ranks on each, by the scripts of examples/hosts.

SCRIPTS = Path(__file__).parents[2] / "examples" / "hosts"
EXPERIMENT = """
experiment: {workers: 5, data: digits, model: mlp, batch: 50, epochs: 1, seed: 4}
runs:
  - {name: steps, mode: downpour, synchronous: true, lr: 0.05}
  - {name: collective, mode: allreduce, lr: 0.01}
  - {name: graph, mode: dsgd, graph: cycle, lr: 0.05}
"""


Results = dict[str, list[dict[str, float]]]


class Site:
    """A file of hosts in a folder, and the scripts on the first of them."""

    def __init__(self, hosts: Hosts, mpi: str, folder: Path) -> None:
        self.hosts, self.folder, token = hosts, folder, uuid.uuid4().hex
        self.mark = f"{MARKER}={token}"
        lines = [f"{name} 2\n" for name in hosts.names]
        (folder / "hosts").write_text("".join(["# name, ranks\n", *lines]))
        chosen = IMPLEMENTATIONS[mpi]
        own = {"VENV": str(forking_prefix()), "MPIRUN": str(chosen.mpirun), "LAUNCHER": str(hosts.folder / "enter")}
        network = {"mpich": "eth0", "openmpi": f"{SUBNET}.0/24"}[mpi]
        places = {"NNLO_DATA": str(folder.parent / "data"), "HOME": str(folder), MARKER: token}
        self.variables = {**environment_of(chosen), **own, "NETWORK": network, **places}
        self.variables.pop("OMPI_MCA_btl", None)  # which is for one host

    def start(self, script: str, *arguments: object, host: str = "h1", **variables: str) -> subprocess.Popen[str]:
        line = " ".join(map(str, (f"cd {self.folder}; exec", SCRIPTS / script, *arguments)))
        return subprocess.Popen(
            [str(self.hosts.folder / "enter"), host, line],
            env={**self.variables, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def call(self, script: str, *arguments: object, host: str = "h1", **variables: str) -> tuple[int, str]:
        """The exit code of a script, and what it said."""
        with self.start(script, *arguments, host=host, **variables) as job:
            try:
                said, _ = job.communicate(timeout=SECONDS)
            except BaseException:
                self.kill()
                raise
        return job.returncode, said

    def kill(self) -> None:
        for pid in processes_of(self.mark):
            os.kill(pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def three() -> Iterator[Hosts]:
    if reason := missing():
        pytest.skip(reason)
    with Hosts(3, slots=2) as made:
        yield made


@pytest.fixture
def site(three: Hosts, mpi: str, tmp_path: Path) -> Iterator[Site]:
    prepare("digits", tmp_path.parent / "data")
    made = Site(three, mpi, tmp_path)
    yield made
    made.kill()


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> Results:
    """What one process comes to, on the virtual clock."""
    folder = tmp_path_factory.mktemp("virtual")
    prepare("digits", folder.parent / "data")
    (folder / "modes.yaml").write_text(EXPERIMENT)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit, match="0"):
        patch.setenv("NNLO_DATA", str(folder.parent / "data"))
        ExperimentDriver.main([str(folder / "modes.yaml"), "--folder", str(folder / "left"), "--virtual"])
    return results(folder / "left")


@pytest.mark.sampled(1)
def test_three_hosts_come_to_what_one_process_does(site: Site, expected: Results, tmp_path: Path) -> None:
    """With a master and on a graph to the last bit; a collective sums in an order of its own."""
    (tmp_path / "modes.yaml").write_text(EXPERIMENT)
    code, said = site.call("run.sh", 6, "ExperimentDriver", "modes.yaml", "--folder", "real")
    assert code == 0, said
    found = results(tmp_path / "real")
    assert sorted(found) == ["collective", "graph", "steps"]
    assert found["graph"] == expected["graph"] and found["steps"] == expected["steps"]
    (summed,), (wanted,) = found["collective"], expected["collective"]
    assert summed == pytest.approx(wanted, rel=1e-5)


@pytest.mark.parametrize("mpi", ["mpich"])
def test_the_doctor_times_both_sums(site: Site) -> None:
    _, said = site.call("run.sh", 5, "nnlo", "doctor")
    times = r"[\d.,]+ ms by nnlo's ring and [\d.,]+ ms by MPI's own"
    assert re.search(f"2 buckets of 3 MiB among 3 hosts take {times}", said), said


@pytest.mark.sweep
@pytest.mark.parametrize("mpi", ["openmpi"])
def test_blocks_of_a_search_lie_across_hosts(site: Site, tmp_path: Path) -> None:
    search = ["--model", "mlp", "--epochs", 1, "--hyper-opt", "random", "--num-iterations", 2, "--block-size", 2]
    code, said = site.call("run.sh", 5, "OptimizationDriver", *search, "--checkpoint", "search")
    assert code == 0 and "2/2 trials" in said and "failed 0" in said, said
    assert len((tmp_path / "search" / "results.csv").read_text().splitlines()) == 3


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("mpi", "wait", "code"),
    [("openmpi", SECONDS, 85), ("mpich", 0, None)],
    ids=["told to leave", "killed"],
    indirect=["mpi"],
)
def test_a_run_is_stopped(site: Site, tmp_path: Path, wait: int, code: int | None) -> None:
    """Told to leave it makes a checkpoint; one that does not leave in time is killed on all hosts."""
    train = ["--model", "mlp", "--batch", 10, "--epochs", 5000, "--checkpoint", "cp", "--output", "results"]
    with site.start("run.sh", 6, "TrainingDriver", *train) as job:
        assert job.stdout is not None
        assert any(line.startswith("epoch ") for line in job.stdout), "it has ended before it began"
        for script, host, complaint in (
            ("run.sh", "h1", "goes on: end it"),
            ("stop.sh", "h2", "started on h1: stop it"),
        ):
            refused, said = site.call(script, 2, "nnlo", "doctor", host=host)
            assert refused == 2 and complaint in said
        stopped, said = site.call("stop.sh", WAIT=str(wait))
        job.communicate(timeout=SECONDS)
    assert stopped == 0, said
    assert job.returncode == code if code else job.returncode != 0
    state = json.loads((tmp_path / "cp" / "status.json").read_text())["state"]
    assert state == ("preempted" if code else "running")
    deadline = time.monotonic() + 3
    while left := processes_of(site.mark):
        assert time.monotonic() < deadline, left
        time.sleep(0.05)
    again, said = site.call("stop.sh")
    assert again == 2 and said.splitlines()[-1] == "stop.sh: no run in nnlo-run: give the folder as RUN=..."


@pytest.mark.sweep
@pytest.mark.parametrize("mpi", ["openmpi", "mpich"], indirect=True)
@pytest.mark.sampled(mpi="mpich")
def test_a_host_loses_its_network(site: Site, three: Hosts, tmp_path: Path, mpi: str) -> None:
    """The job ends by itself, and the same line continues on the hosts that are left."""
    train = ["--model", "mlp", "--batch", 10, "--checkpoint", "cp", "--restore", "auto", "--stall-timeout", 10]
    with site.start("run.sh", 6, "TrainingDriver", *train, "--epochs", 5000) as job:
        assert job.stdout is not None
        assert any("cp/000001" in line for line in job.stdout), "it has ended before it began"
        three.connect("h3", False)
        try:
            job.communicate(timeout=SECONDS)
        finally:
            three.connect("h3")
    (tmp_path / "hosts").write_text("h1 2\nh2 2\n")
    code, said = site.call("run.sh", 4, "TrainingDriver", *train, "--epochs", 40, "--output", "results")
    assert code == 0, said
    (path,) = (tmp_path / "results").glob("*_history.json")
    history = json.loads(path.read_text())
    assert len(history["restored"]) == 1 and len(history["epochs"]) == 40
