"""Reads experiment files of nn_distributed_training, the code published with DiNNO (javieryu/nn_distributed_training).

Such a file has `experiment` and `problem_configs`, or one `problem` to repeat on several graphs. They are translated
into our `experiment` and `runs`; errors still name the original lines. Settings that have no meaning here are ignored,
and their names reported.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from nnlo.data.prepare import mnist, prepare, prepared
from nnlo.errors import DataError, OptionsError
from nnlo.experiments.dinno_results import METRICS, SHOWN_METRICS
from nnlo.experiments.runs import MAX_RUNS
from nnlo.experiments.yaml_document import YamlDocument, flags_as_keys
from nnlo.options import TYPE_DESCRIPTIONS
from nnlo.text.yaml_reader import KeyPath, convert_option, convert_untyped

PROBLEMS = "problem_configs"
SCALED_PROBLEM = "problem"
IGNORED = ("use_cuda", "profile", "dynamic_graph")
SPLITS = {"hetero": "label", "random": "even"}
GRAPHS = ("cycle", "complete", "wheel", "random")
LIDAR_OPTIONS = {
    "num_beams": "beams",
    "beam_samps": "beam_samples",
    "beam_length": "beam_length",
    "collision_samps": "probes",
    "fine_samps": "fine_probes",
    "samp_distribution_factor": "spacing_power",
    "clipped_lidar": "clipped",
    "round_density": "round_density",
    "border_width": "border",
    "num_scans": "scans",
    "spline_res": "scans_per_waypoint",
    "num_scans_in_window": "window",
    "num_validation_scans": "validation_scans",
}
PLAN_SETTINGS = ("data_dir", "waypoint_subdir", "split_type")
SCALING_SETTINGS = ("const", "min_N", "max_N", "target_fied", "min_fied", "max_fied", "num_nodes", "num_trials")
METRIC_SETTINGS = ("tloss_decay", "mesh_only_at_end")
DENSITY_PARAMS = {"shape": "shape", "scale": "scale"}
MODEL_PARAMS = {
    "num_filters": "num_filters",
    "kernel_size": "kernel_size",
    "kernal_width": "kernel_size",
    "kernal_size": "kernel_size",
    "linear_width": "linear_width",
}
SOLO_OPTIONS = {
    "optimizer": "optimizer",
    "lr": "lr",
    "epochs": "epochs",
    "train_batch_size": "batch",
    "val_batch_size": "val_batch",
}
DINNO_OPTIONS = {
    "rho_init": "rho",
    "rho_scaling": "rho_scale",
    "primal_iterations": "primal_steps",
    "primal_lr": "lr",
    "primal_optimizer": "optimizer",
    "persistant_primal_opt": "persistent_optimizer",
    "persistent_primal_opt": "persistent_optimizer",
    "outer_iterations": "rounds",
    "primal_lr_start": "lr",
}
DSGT_OPTIONS = {"alpha": "lr", "init_grads": "init_grads", "outer_iterations": "rounds"}
DSGD_OPTIONS = {"alpha0": "lr", "mu": "dsgd_mu", "outer_iterations": "rounds"}
PROX_PDA_OPTIONS = {
    "beta": "prox_beta",
    "primal_iterations": "prox_steps",
    "primal_lr": "lr",
    "outer_iterations": "rounds",
}
NEXT_OPTIONS = {
    "alpha0": "lr",
    "mu": "next_mu",
    "tau": "next_tau",
    "primal_iterations": "next_steps",
    "curvature": "next_curvature",
    "l1": "next_l1",
    "outer_iterations": "rounds",
}
CHOCO_OPTIONS = {"alpha": "lr", "gamma": "choco_gamma", "compress": "compress", "outer_iterations": "rounds"}
PLAIN_SGD = {"optimizer": "sgd", "momentum": 0.0}
ALGORITHMS: dict[str, tuple[Mapping[str, str], Mapping[str, Any]]] = {
    "dinno": (DINNO_OPTIONS, {"mode": "dinno"}),
    "cadmm": (DINNO_OPTIONS, {"mode": "dinno"}),
    "dsgt": (DSGT_OPTIONS, {"mode": "dsgt", **PLAIN_SGD}),
    "dsgd": (DSGD_OPTIONS, {"mode": "dsgd", "dsgd_order": "combine-then-adapt", **PLAIN_SGD}),
    "prox-pda": (PROX_PDA_OPTIONS, {"mode": "prox-pda", **PLAIN_SGD}),
    "prox_pda": (PROX_PDA_OPTIONS, {"mode": "prox-pda", **PLAIN_SGD}),
    "next": (NEXT_OPTIONS, {"mode": "next", **PLAIN_SGD}),
    "choco": (CHOCO_OPTIONS, {"mode": "choco", **PLAIN_SGD}),
}
PROBLEM_OPTIONS = {
    "problem_name": "name",
    "train_batch_size": "batch",
    "val_batch_size": "val_batch",
    "comm_radius": "radio_range",
}
LOSSES = {"NLL": "categorical_crossentropy"}
LIDAR_LOSSES = {"BCE": "binary_crossentropy", "MSE": "mse", "L1": "mae"}
DECAYS = ("constant", "linear", "log")
PLAN_FILE = "floor_img.png"
#: The `data_dir` that stands for a generated plan.
GENERATED = "generated"
#: The size of the published plan, to which the ranges and the model's scale in their files belong, and its robots.
_PUBLISHED_PLAN = {"width": 2167, "height": 1608, "rooms": 8}
_PUBLISHED_ROBOTS = 7
_PUBLISHED_WAYPOINTS = 80


def is_dinno_file(document: YamlDocument) -> bool:
    """Whether the document is an experiment of nn_distributed_training."""
    return isinstance(document.content, Mapping) and not document.content.keys().isdisjoint((PROBLEMS, SCALED_PROBLEM))


def translate_dinno_file(document: YamlDocument) -> tuple[YamlDocument, list[str]]:
    """The same experiment in our own format, and the names of the settings that were ignored.

    Raises OptionsError, with the line in the original file, for anything unknown or missing.
    """
    translator = _Translator(document)
    translator.translate_experiment()
    if PROBLEMS not in document.content or "scaling" in translator.mapping(("experiment",)):
        translator.translate_scaling(("experiment", "scaling"))
    else:
        for number, name in enumerate(translator.mapping((PROBLEMS,))):
            translator.translate_problem(number, (PROBLEMS, name))
    if not translator.runs:
        document.fail((PROBLEMS,), f"{PROBLEMS}: it is empty: add a problem with an optimizer_config")
    content = {"experiment": translator.common, "runs": translator.runs}
    return document.with_content(content, translator.lines), sorted(translator.ignored)


@dataclass
class _Translator:
    """Collects the settings of the translated experiment, and for each the place of its original in `lines`."""

    document: YamlDocument
    common: dict[str, Any] = field(default_factory=lambda: {"model": "conv1", "time_in_name": True})
    runs: list[dict[str, Any]] = field(default_factory=list)
    lines: dict[KeyPath, KeyPath] = field(default_factory=dict)
    ignored: set[str] = field(default_factory=set)

    # Reading the original file.

    def mapping(self, place: KeyPath) -> Mapping[str, Any]:
        node = self.document.content
        for name in place:
            node = node.get(name) if isinstance(node, Mapping) else None
        if not isinstance(node, Mapping):
            self.document.fail(place, f"{place[-1]}: expected settings by name")
        return node

    def _entries(self, place: KeyPath, known: Collection[str] = ()) -> Iterator[tuple[str, Any, KeyPath]]:
        """Yield name, value and place of each entry that is not ignored; with `known` names, refuse any other."""
        for name, value in self.mapping(place).items():
            if name in IGNORED:
                self.ignored.add(name)
            elif known and name not in known:
                self._fail_unknown((*place, str(name)), known)
            else:
                yield str(name), value, (*place, str(name))

    def _convert(self, place: KeyPath, value: Any) -> Any:
        """The meaning of a value that is used here, and not passed on to an option. Raises OptionsError."""
        try:
            return convert_untyped(value)
        except OptionsError as error:
            self.document.fail(place, str(error))

    def _require(self, place: KeyPath, hint: Any) -> Any:
        """The value at that place, in this type. Raises OptionsError, also if there is none."""
        name = str(place[-1])
        try:
            value = convert_option(name, self.mapping(place[:-1]).get(name), hint)
        except OptionsError as error:
            self.document.fail(place, flags_as_keys(error))
        if not isinstance(value, hint):
            self.document.fail(place, f"{name}: expected {TYPE_DESCRIPTIONS[hint]}")
        return value

    def _look_up(self, place: KeyPath, value: Any, known: Mapping[str, Any] | tuple[str, ...]) -> Any:
        """The translation of `value`, or `value` itself if `known` is a tuple. Raises OptionsError if it is unknown."""
        if not isinstance(value, str) or value not in known:
            self.document.fail(place, f"{place[-1]}: {value!r} is none of {', '.join(known)}")
        return known[value] if isinstance(known, Mapping) else value

    # The experiment.

    def _set_common(self, name: str, value: Any, place: KeyPath) -> None:
        self.common[name] = value
        self.lines["experiment", name] = place

    def translate_experiment(self) -> None:
        renamed = {"name": "name", "output_metadir": "folder", "seed": "seed", "writeout": "writeout"}
        has_lidar = "data" in self.mapping(("experiment",))
        losses = LIDAR_LOSSES if has_lidar else LOSSES
        others = ("data_dir", "data", "data_split_type", "loss", "graph", "model", "individual_training", "scaling")
        for name, value, place in self._entries(("experiment",), (*renamed, *others)):
            if name in renamed:
                self._set_common(renamed[name], value, place)
            elif name == "data_dir":
                self._translate_data_dir(place)
            elif name == "data":
                self._translate_lidar(place)
            elif name == "data_split_type":
                self._set_common("data_split", self._look_up(place, value, SPLITS), place)
            elif name == "loss":
                self._set_common("loss", self._look_up(place, value, losses), place)
            elif name == "graph":
                self._translate_graph(place)
            elif name == "model":
                self._translate_model(place, has_lidar)
            elif name == "individual_training":
                self._translate_solo(place)
        self.common.setdefault("loss", next(iter(losses.values())))
        if has_lidar:
            self.common["model"] = "density"
            self.common["lidar"]["seed"] = self.common.get("seed", 0)
            if "workers" in self.common:
                self.common["lidar"]["robots"] = self.common["workers"]
            if self.common["loss"] != LIDAR_LOSSES["BCE"]:
                self.common.setdefault("model_params", {})["sigmoid"] = True

    def _translate_data_dir(self, place: KeyPath) -> None:
        folder = self._require(place, Path)
        try:
            _require_mnist(folder)
        except (OptionsError, DataError) as error:
            self.document.fail(place, f"data_dir: {str(error).removeprefix('--source ')}")
        self._set_common("data", "mnist", place)

    def _translate_lidar(self, place: KeyPath) -> None:
        lidar = {}
        for name, value, inner in self._entries(place, (*PLAN_SETTINGS, *LIDAR_OPTIONS)):
            if name in LIDAR_OPTIONS:
                lidar[LIDAR_OPTIONS[name]] = self._convert(inner, value)
                self.lines["experiment", "lidar", LIDAR_OPTIONS[name]] = inner
        split = self.mapping(place).get("split_type", "trajectory")
        is_random = self._look_up((*place, "split_type"), split, ("trajectory", "random")) == "random"
        subfolder = None if is_random else self._require((*place, "waypoint_subdir"), str)
        folder = self._require((*place, "data_dir"), Path)
        try:
            lidar |= _locate_plan(folder, subfolder, lidar.get("scans_per_waypoint"))
        except OptionsError as error:
            self.document.fail((*place, "data_dir"), f"data_dir: {error}")
        self._set_common("lidar", lidar, place)

    def _fail_unknown(self, place: KeyPath, known: Collection[str]) -> None:
        self.document.fail(place, f"unknown setting '{place[-1]}': there are {', '.join(known)}")

    def _translate_graph(self, place: KeyPath) -> None:
        kind = self._look_up((*place, "type"), self.mapping(place).get("type"), GRAPHS)
        names = {"num_nodes": "workers", "type": "graph", "p": "graph_p", "gen_attempts": "graph_attempts"}
        for name, value, inner in self._entries(place, names):
            if kind == "random" or name in ("num_nodes", "type"):
                self._set_common(names[name], value, inner)

    def _translate_model(self, place: KeyPath, has_lidar: bool) -> None:
        """Translate the model's settings; MNIST's pixels are normalised, as in the published runs."""
        known = DENSITY_PARAMS if has_lidar else MODEL_PARAMS
        params: dict[str, Any] = {} if has_lidar else {"normalize": True}
        params |= {known[name]: value for name, value, _ in self._entries(place, known)}
        self._set_common("model_params", params, place)

    def _translate_solo(self, place: KeyPath) -> None:
        enabled = False
        options = {}
        for name, value in self.mapping(place).items():
            if name == "train_solo":
                enabled = bool(self._convert((*place, name), value))
            elif name in SOLO_OPTIONS:
                options[SOLO_OPTIONS[name]] = value
            elif name not in (*IGNORED, "verbose"):
                self._fail_unknown((*place, name), ("train_solo", *SOLO_OPTIONS))
        if enabled:
            self._set_common("solo", options or True, place)

    # Problems, each of which becomes a run.

    def translate_scaling(self, place: KeyPath) -> None:
        """Repeat the one problem for evenly spaced numbers of nodes, or Fiedler values; nodes have whole classes."""
        settings = {name: value for name, value, _ in self._entries(place, SCALING_SETTINGS)}
        constant = self._look_up((*place, "const"), settings.get("const"), ("fiedler", "num_nodes"))
        trials = self._require((*place, "num_trials"), int)
        if not 1 <= trials <= MAX_RUNS:
            self.document.fail((*place, "num_trials"), f"num_trials must be from 1 to {MAX_RUNS:,}, not {trials}")
        sweeps_nodes = constant == "fiedler"
        node_range = ("min_N", "max_N") if sweeps_nodes else ("num_nodes", "num_nodes")
        value_range = ("target_fied", "target_fied") if sweeps_nodes else ("min_fied", "max_fied")
        first, last = (self._require((*place, name), int) for name in node_range)
        low, high = (self._require((*place, name), float) for name in value_range)
        self.common.setdefault("data_split", SPLITS["hetero"])
        for trial in range(trials):
            nodes = first + (last - first) * trial // max(1, trials - 1)
            fiedler = round(low + (high - low) * trial / max(1, trials - 1), 9)
            self.translate_problem(trial, (SCALED_PROBLEM,))
            run = self.runs[-1]
            run |= {"name": f"{run['name']} {trial}: {nodes} nodes, fiedler={fiedler:.3g}"}
            run |= {"workers": nodes, "fiedler": fiedler}
            run["results"]["file"] = str(trial)
            self.lines |= {("runs", trial, name): place for name in ("workers", "fiedler")}

    def translate_problem(self, number: int, place: KeyPath) -> None:
        results: dict[str, Any] = {}
        run: dict[str, Any] = {"results": results}
        for name, value, inner in self._entries(place):
            self.lines["runs", number, PROBLEM_OPTIONS.get(name, name)] = inner
            if name in PROBLEM_OPTIONS:
                run[PROBLEM_OPTIONS[name]] = value
            elif name == "metrics":
                results["metrics"] = self._translate_metrics(inner, value)
            elif name == "save_models":
                results[name] = value
            elif name == "metrics_config":
                self._translate_frequency((*inner, "evaluate_frequency"), self.mapping(inner).get("evaluate_frequency"))
                results |= {key: item for key, item in self.mapping(inner).items() if key in METRIC_SETTINGS}
            elif name == "evaluate_frequency":
                self._translate_frequency(inner, value)
            elif name == "verbose_evals":
                self.common["verbose"] = self.common.get("verbose", False) or bool(self._convert(inner, value))
            elif name == "optimizer_config":
                run |= self._translate_optimizer(number, inner)
            else:
                others = ("metrics", "metrics_config", "save_models", "verbose_evals", "optimizer_config")
                self._fail_unknown(inner, (*PROBLEM_OPTIONS, *others))
        self.lines["runs", number] = place
        if "mode" not in run:
            self.document.fail(place, f"{place[-1]}: no optimizer_config: give one with an alg_name")
        self.runs.append({"name": str(place[-1]), **run})

    def _translate_metrics(self, place: KeyPath, value: Any) -> list[str]:
        """Show those of the metrics that a validation has; returns all of them."""
        names = [self._look_up(place, name, METRICS) for name in (value if isinstance(value, list) else [value])]
        shown = [SHOWN_METRICS[name] for name in names if name in SHOWN_METRICS]
        self._set_common("show", list(dict.fromkeys([*self.common.get("show", ()), *shown])), place)
        return list(dict.fromkeys(names))

    def _translate_frequency(self, place: KeyPath, value: Any) -> None:
        """Set the number of rounds between validations, which must be the same for all problems."""
        every = f"{value} rounds"
        if self.common.get("evaluate_every", every) != every:
            fix = "give all problems the same value"
            self.document.fail(place, f"evaluate_frequency differs from an earlier problem's: {fix}")
        self._set_common("evaluate_every", every, place)

    def _translate_optimizer(self, number: int, place: KeyPath) -> dict[str, Any]:
        config = self.mapping(place)
        names, fixed_options = self._look_up((*place, "alg_name"), config.get("alg_name"), ALGORITHMS)
        options = dict(fixed_options)
        decay_keys = ("lr_decay_type", "primal_lr_finish") if names is DINNO_OPTIONS else ()
        for name, value, inner in self._entries(place):
            if name in names:
                options[names[name]] = value
                self.lines["runs", number, names[name]] = inner
            elif name not in (*decay_keys, "alg_name"):
                self._fail_unknown(inner, (*names, *decay_keys))
        kind = self._look_up((*place, "lr_decay_type"), config.get("lr_decay_type", "constant"), DECAYS)
        if kind == "constant":
            return options
        start = _positive_float(self._convert(place, config.get("primal_lr_start")))
        finish = _positive_float(self._convert(place, config.get("primal_lr_finish")))
        if start is None or finish is None:
            where = (*place, "lr_decay_type")
            self.document.fail(where, f"lr_decay_type: {kind} needs a primal_lr_start and a primal_lr_finish above 0")
        self.lines["runs", number, "schedule_params"] = (*place, "primal_lr_finish")
        return options | {"schedule": kind, "schedule_params": {"end": finish / start}}


def _positive_float(value: Any) -> float | None:
    """`value` as a float; None unless it is a number above 0."""
    is_positive = isinstance(value, (int, float)) and not isinstance(value, bool) and value > 0
    return float(value) if is_positive else None


def _require_mnist(data_dir: Path) -> None:
    """Prepare MNIST from its four files in `data_dir` or in its MNIST/raw, unless GetData has done so.

    Raises OptionsError if there are neither these files nor a prepared MNIST, and DataError if they are not MNIST's.
    """
    folders = (data_dir / "MNIST" / "raw", data_dir)
    source = next((folder for folder in folders if any(folder.glob("*-ubyte*"))), None)
    if prepared("mnist") is None:
        if source is None:
            fix = "put its four files there or into MNIST/raw below it, or run GetData mnist"
            raise OptionsError(f"MNIST is not in {data_dir}: {fix}")
        prepare("mnist", source=source)
    elif source is not None:
        mnist.load(source)  # other data sets have files of the same names


def _locate_plan(data_dir: Path, waypoint_subdir: str | None, scans_per_waypoint: Any) -> dict[str, Any]:
    """The settings of `lidar` for the plan and the paths, which are random without a subfolder. Raises OptionsError."""
    route = {} if waypoint_subdir else {"route": "random"}
    if str(data_dir) == GENERATED:
        is_counted = waypoint_subdir and isinstance(scans_per_waypoint, int)
        scans = {"scans": scans_per_waypoint * _PUBLISHED_WAYPOINTS} if is_counted else {}
        return {**_PUBLISHED_PLAN, "robots": _PUBLISHED_ROBOTS, **scans, **route}
    if not (data_dir / PLAN_FILE).is_file():
        fix = f"name the folder of a floor plan, or write 'data_dir: {GENERATED}' for a generated one"
        raise OptionsError(f"{data_dir / PLAN_FILE} is not there: {fix}")
    return {"plan": data_dir / PLAN_FILE, **(route or {"waypoints": data_dir / str(waypoint_subdir)})}
