"""Configs, search spaces, experiments, lists and graph files: encodings, the meaning of values, and limits."""

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from nnlo.data.lists import read_list
from nnlo.drivers import ExperimentDriver, TrainingDriver
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.experiments.experiment import Experiment
from nnlo.experiments.files import fingerprint_inputs
from nnlo.experiments.options import RunFactory
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.optimize.space_file import read_space
from nnlo.options import parse_literal, parse_params
from nnlo.supervisor.hostfile import read_hosts
from nnlo.text.decoding import MAX_LIST_BYTES
from nnlo.text.yaml_reader import convert_untyped, format_yaml, read_yaml
from nnlo.topology.graphs import GraphOptions
from tests.support.hdf5 import copy_file

COMMAND = TrainingDriver.command()
FACTORY = RunFactory()
seeded = settings(derandomize=True, database=None, deadline=None, max_examples=60)


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    return tmp_path_factory.mktemp("typed") / "file.yaml"


def write(path, text):
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return path


def read_config(path):
    return COMMAND.parse(["--config", str(path)])


def read_experiment(path):
    return Experiment.read(YamlDocument(path), FACTORY)


def read_graph(path):
    (mixing,) = GraphOptions(graph="file", graph_file=path).mixings(3)
    return [sorted(set(mixing.in_neighbours(node)) - {node}) for node in range(3)]


SAMPLES = {
    "config": (read_config, "trial_name: é\nbatch: 3\n", {"trial_name": "é", "batch": 3}),
    "space": (lambda path: read_space(path).dimensions[0].choices, "k:\n- é\n- 3\n", ("é", 3)),
    "experiment": (lambda path: read_experiment(path).runs[0].name, "runs:\n- name: é\n", "é"),
    "list": (lambda path: read_list(path, "--train-data"), "é.h5\nb.h5\n", ["é.h5", "b.h5"]),
    "hosts": (lambda path: [line.name for line in read_hosts(path).lines], "a 2\nb 1\n", ["a", "b"]),
    "graph": (read_graph, "0 1\n1 2\n", [[1], [0, 2], [1]]),
}
YAML_READERS = [read_config, read_space, read_experiment]


@pytest.mark.parametrize("kind", SAMPLES)
def test_marks_and_line_endings(path, kind):
    read, text, expected = SAMPLES[kind]
    for ending in ("\n", "\r\n", "\r"):
        saved = f"# Größe\n{text}".replace("\n", ending)
        assert read(write(path, saved)) == expected
        assert read(write(path, f"\ufeff{saved}")) == expected


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize("kind", SAMPLES)
def test_other_encodings_are_refused(path, kind, encoding):
    read, text, _ = SAMPLES[kind]
    comment = "# Größe\n" if encoding == "cp1252" else ""  # without it, UTF-16 of ASCII letters is valid UTF-8
    with pytest.raises(NnloError, match=r"file\.yaml.*save it as UTF-8"):
        read(write(path, (comment + text).encode(encoding)))


@pytest.mark.parametrize("text", ['"0";"1"\n"1";"2"\n;\n', "sep=;\nfrom;to\n0;1\n1;2", "0.0\t1.0e+00\n1,2,\n"])
def test_graphs_from_spreadsheets(path, text):
    assert read_graph(write(path, text)) == [[1], [0, 2], [1]]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("batch: 064", 64),
        ("trial_name: 042", "042"),
        ("trial_name: 1.10", "1.10"),
        ("trial_name: 2024-01-01", "2024-01-01"),
        ("trial_name: no", "no"),
        ("trial_name: null", None),
        ("classes: 3", "3"),
        ("checkpoint_every: 1:30", "1:30"),
        ("rounds: None", None),
        ("model_params:\n\ta:\xa01\n\tb:\n\t\tc: 2", {"a": 1, "b": {"c": 2}}),
        ("overwrite: yes", True),
        ("class_weights: [1, 2.5, 3]", ("1", "2.5", "3")),
        ("feature_columns: [pt, eta, 007, no]", ("pt", "eta", "007", "no")),
        ("ignore_label: -1", -1),
        ("output: ~", Path("/home/me")),
        ("output: $SCRATCH/run", Path("/scratch/run")),
        ("model: ~/net.py", "/home/me/net.py"),
        ("callback: ['${SCRATCH}/hooks.py:Hook']", ("/scratch/hooks.py:Hook",)),
        ("val_data: [a.h5, ~/b.h5]", Path("/home/me/b.h5,a.h5")),
        ("model_params: {a: None, b: 'None', c: [None, 1e3]}", {"a": None, "b": "None", "c": [None, 1000.0]}),
        ("model_params: {a-b: 10_000, on: {0: 2024_01}}", {"a_b": 10000, "on": {0: "2024_01"}}),
        ("model_params: {a: no, b: !!str 1, c: ~}", {"a": False, "b": "1", "c": None}),
        ("model_params: {a: &a {x: 1, y: 2}, b: {<<: *a, y: 3}}", {"a": {"x": 1, "y": 2}, "b": {"x": 1, "y": 3}}),
    ],
)
def test_values(path, monkeypatch, text, expected):
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("SCRATCH", "/scratch")
    assert repr(list(read_config(write(path, text)).values())) == repr([expected])


def test_what_the_shell_leaves_on_the_command_line(monkeypatch):
    monkeypatch.setenv("SCRATCH", "/scratch")
    given = COMMAND.parse(["--output", "$SCRATCH/run", "--log-file", "a$SCRATCH", "--val-data", "none"])
    assert given == {"output": Path("/scratch/run"), "log_file": Path("a$SCRATCH"), "val_data": None}


@pytest.mark.slow
def test_columns_and_weights_train_alike_from_flags_a_config_and_an_experiment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table = np.zeros(40, [("pt", "f4"), ("eta", "f4"), ("run", "i8"), ("kind", "i4")])
    table["pt"], table["eta"] = np.random.default_rng(0).normal(size=(2, 40))
    table["kind"] = np.arange(40) % 4 - 1
    with h5py.File("jets.h5", "w") as file:
        file["jets"] = table
    copy_file("jets.h5")
    common = (
        "model: mlp, model_params: {inputs: 2, classes: 3}, train_data: jets.h5, val_data: copy_jets.h5, batch: 10, "
        "epochs: 1, mode: allreduce, label_columns: [kind]"
    )
    typed = "class_weights: [1, 2, 3], feature_columns: [pt, eta], ignore_label: -1"

    def train(name, config, *flags):
        write(tmp_path / "config.yaml", f"{{{config}}}")
        with pytest.raises(SystemExit, match="0"):
            TrainingDriver.main(["--config", "config.yaml", "--trial-name", name, *flags])
        return json.loads(Path(f"mlp_{name}_history.json").read_text())["epochs"][-1]["val_loss"]

    flags = ["--feature-columns", "pt,eta", "--ignore-label", "-1"]
    expected = train("flags", common, *flags, "--class-weights", "1,2,3")
    assert train("config", f"{common}, {typed}") == expected
    runs = "[{name: weighted}, {name: even, class_weights: [1, 1, 1]}]"
    write(tmp_path / "e.yaml", f"experiment: {{workers: 1, {common}, {typed}}}\nruns: {runs}")
    ExperimentDriver.experiment(["e.yaml", "--virtual", "--processes", "1"])
    results = {file.stem: json.loads(file.read_text()) for file in tmp_path.glob("experiments/*/runs/*.json")}
    assert results.keys() == {"weighted", "even"}
    assert results["weighted"]["points"][-1]["val_loss"] == pytest.approx(expected, rel=1e-6)
    assert results["even"]["points"][-1]["val_loss"] != pytest.approx(expected, rel=1e-3)
    (stored,) = tmp_path.glob("experiments/*/experiment.yaml")
    assert read_experiment(stored).recorded()["runs"] == yaml.safe_load(stored.read_text())["runs"]


def test_values_in_experiments_and_search_spaces(path, monkeypatch):
    monkeypatch.setenv("SCRATCH", "/scratch")
    text = (
        "experiment: {name: 007, folder: $SCRATCH/x, workers: 010}\nruns: [{name: 42, classes: [3, 0-4], batch: 064}]"
    )
    experiment = read_experiment(write(path, text))
    assert (experiment.options.name, experiment.options.folder) == ("007", Path("/scratch/x"))
    assert [(run.name, run.workers, run.options) for run in experiment.runs] == [
        (f"42 classes={classes}", 10, {"classes": classes, "batch": 64}) for classes in ("3", "0-4")
    ]
    size, norm = read_space(write(path, "size: {type: integer, low: 010, high: 064}\nnorm: [None, l2]")).dimensions
    assert (size.low, size.high, norm.choices) == (10, 64, (None, "l2"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("output: $NOT_SET/run", r"--output: the variable \$NOT_SET in .* is not set"),
        ("model_params: {a: [{b: 1, b: 2}]}", "line 1, column 27: 'b' comes twice"),
        ("model_params: {a-b: 1, a_b: 2}", "'a_b' comes twice"),
        ("model_params: a=1,a=2", "'a' comes twice"),
        ("""model_params: '{"a": {"b": 1, "b": 2}}'""", "'b' comes twice"),
        ("model_params: &a {b: *a}", "no complete &a precedes this alias"),
        ("model_params: a=" + "[" * 20_000, "limit of 50 levels"),
        ("model_params:\n  a:\n\tb: 1", "line 3, column 1: found character"),
        ("batch: 1\n---\nbatch: 2", "a second document"),
    ],
    ids=lambda text: text[:30],
)
def test_refused_configs(path, text, message):
    with pytest.raises(OptionsError, match=message):
        read_config(write(path, text))


def nested_aliases(form, count):
    return "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {form.replace('@', f'*a{n}')}\n" for n in range(count))


@pytest.mark.parametrize("read", YAML_READERS)
@pytest.mark.parametrize(
    ("text", "limit"),
    [
        (nested_aliases("[@, @, @, @, @, @, @, @, @]", 10), "100,000 values"),
        (nested_aliases("{<<: [@, @, @, @, @, @, @, @, @]}", 10), "100,000 values"),
        (nested_aliases("[@]", 60), "50 levels"),
        ("[" * 20_000, "50 levels"),
        ("a: [" + "1, " * 10_001 + "]", "10,000 entries"),
        ("#" * (5 << 20), "4 MiB"),
    ],
    ids=["aliases", "merges", "chain", "brackets", "entries", "size"],
)
def test_limits(path, read, text, limit):
    with pytest.raises(OptionsError, match=f"limit of {limit}"):
        read(write(path, text))


@pytest.mark.parametrize("kind", ["list", "graph"])
def test_size_limit_of_lists_and_graphs(path, kind):
    with path.open("wb") as file:
        file.truncate(MAX_LIST_BYTES + 1)
    with pytest.raises((OptionsError, DataError), match="limit of 64 MiB"):
        SAMPLES[kind][0](path)


def test_limit_of_runs(path):
    values = list(range(1, 1001))
    text = f"experiment: {{seed: {values}}}\nruns:\n- {{name: a, batch: {values}, workers: {values}}}"
    with pytest.raises(OptionsError, match=r"line 3: .* 1,000,000,000 runs, more than the limit of 10,000"):
        read_experiment(write(path, text))


@pytest.mark.parametrize("dump", [lambda content: yaml.safe_dump(content, sort_keys=False), format_yaml])
def test_stored_experiments_keep_their_meaning(tmp_path, dump):
    """`safe_dump` writes these values as the first release did."""
    params = {"text": "None", "nothing": None, "a-b": "064", "small": 1e-05}
    content = {"experiment": {"name": "42"}, "runs": [{"name": "a", "model_params": params}]}
    write(tmp_path / "inputs.json", "{}")
    assert read_experiment(write(tmp_path / "experiment.yaml", dump(content))).runs[0].options["model_params"] == params


@pytest.mark.parametrize("pattern", ["", "*.h5"])
def test_an_experiment_notices_other_files_in_its_folder_or_glob(path, tmp_path, pattern):
    runs = read_experiment(write(path, f"runs: [{{name: a, train_data: '{tmp_path}/{pattern}'}}]")).runs
    write(tmp_path / "a.h5", "a")
    before = fingerprint_inputs(runs)
    write(tmp_path / "b.h5", "b")
    assert fingerprint_inputs(runs) != before


WORDS = st.from_regex(
    r"[-+]?[0-9][0-9_.exo]{0,5}|[0-9]{1,2}:[0-9]{2}|None|none|True|false|NaN|[a-e]{1,3}", fullmatch=True
)
TEXTS = st.text(max_size=8) | WORDS | st.sampled_from(["no", "~", "<<", ".inf", "null", "[1]"])
TREES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=8,
)


def outcome(read):
    try:
        return repr(read())
    except OptionsError:
        return "refused"


@seeded
@given(word=WORDS)
def test_a_word_means_what_it_means_on_the_command_line(path, word):
    for name in ("batch", "lr", "rounds", "trial-name", "classes", "output", "metrics"):
        typed = outcome(lambda name=name: COMMAND.checked({name.replace("-", "_"): word}))
        assert outcome(lambda name=name: read_config(write(path, f"{name}: {word}"))) == typed
    typed = outcome(lambda: COMMAND.parse([f"--model-params=a={word}"]))
    assert outcome(lambda: read_config(write(path, f"model-params:\n  a: {word}"))) == typed


@seeded
@given(tree=TREES)
def test_written_yaml_and_json_are_read_back(path, tree):
    content = {"tree": tree}
    assert repr(convert_untyped(read_yaml(write(path, format_yaml(content)))[0])) == repr(content)
    as_json = write(path.with_suffix(".json"), json.dumps(content, indent="\t") + "\n// end")
    assert repr(convert_untyped(read_yaml(as_json)[0])) == repr(content)


PIECES = [
    *"[]{}:,-?&*!|>#'\"\\\n\t $~0a",
    ": ",
    "&a ",
    "*a",
    "<<: ",
    "!!int ",
    "---\n",
    "\\U99999999",
    "\\0",
    "9" * 400,
]
STARTS = ["", "output: ", "model_params: ", "k: {low: 0.5, high: ", "runs:\n- name: a\n  workers: ", "0 1\n1 "]


@seeded
@given(start=st.sampled_from(STARTS), pieces=st.lists(st.sampled_from(PIECES), max_size=8), end=st.binary(max_size=2))
def test_any_file_is_read_or_refused_by_name(path, start, pieces, end):
    write(path, (start + "".join(pieces)).encode() + end)
    for read, _, _ in SAMPLES.values():
        try:
            read(path)
        except (OptionsError, DataError) as error:
            assert str(path) in str(error)


def test_only_the_brackets_of_json_count_as_nesting():
    brackets = "[" * 60
    assert parse_literal("[" * 50 + "1" + "]" * 50)[0] == parse_literal("[" * 49 + "1" + "]" * 49)
    assert parse_literal(f"[x{brackets}") == f"[x{brackets}"
    assert parse_params(f'{{"a": "\\"{brackets}"}}') == {"a": f'"{brackets}'}
    assert parse_params(f"{{'a': '{brackets}'}}") == {"a": brackets}
    for text in (brackets, "[ " * 51 + "1" + "]" * 51, '{"a": ' * 51 + "1" + "}" * 51):
        with pytest.raises(OptionsError, match="limit of 50 levels"):
            parse_literal(text)
