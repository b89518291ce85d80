"""Reads experiment files of nn_distributed_training, the code published with DiNNO (javieryu/nn_distributed_training).

Such a file has `experiment` and `problem_configs`, which are translated into our `experiment` and `runs`; errors still
name the original lines. Settings that have no meaning here are ignored, and their names reported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from nnlo.errors import OptionsError
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.text.yaml_reader import KeyPath, convert_untyped

PROBLEMS = "problem_configs"
IGNORED = ("data_dir", "use_cuda", "val_batch_size", "profile")
SPLITS = {"hetero": "label", "random": "even"}
GRAPHS = ("cycle", "complete", "wheel", "random")
METRICS = {
    "forward_pass_count": "forward_passes",
    "validation_loss": "val_loss",
    "consensus_error": "consensus_unit",
    "top1_accuracy": "val_acc",
    "current_epoch": "own_epochs",
}
MODEL_PARAMS = {
    "num_filters": "num_filters",
    "kernel_size": "kernel_size",
    "kernal_width": "kernel_size",
    "kernal_size": "kernel_size",
    "linear_width": "linear_width",
}
SOLO_OPTIONS = {"optimizer": "optimizer", "lr": "lr", "epochs": "epochs", "train_batch_size": "batch"}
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
PROBLEM_OPTIONS = {"problem_name": "name", "train_batch_size": "batch"}
LOSSES = {"NLL": "categorical_crossentropy"}
DECAYS = ("constant", "linear", "log")


def is_dinno_file(document: YamlDocument) -> bool:
    """Whether the document is an experiment of nn_distributed_training."""
    return isinstance(document.content, Mapping) and PROBLEMS in document.content


def translate_dinno_file(document: YamlDocument) -> tuple[YamlDocument, list[str]]:
    """The same experiment in our own format, and the names of the settings that were ignored.

    Raises OptionsError, with the line in the original file, for anything unknown or missing.
    """
    translator = _Translator(document)
    translator.translate_experiment()
    for number, name in enumerate(translator.mapping((PROBLEMS,))):
        translator.translate_problem(number, (PROBLEMS, name))
    if not translator.runs:
        document.fail((PROBLEMS,), f"{PROBLEMS}: no problem in it: give one with an optimizer_config")
    content = {"experiment": translator.common, "runs": translator.runs}
    return document.with_content(content, translator.lines), sorted(translator.ignored)


@dataclass
class _Translator:
    """Collects the settings of the translated experiment, and for each the place of its original in `lines`."""

    document: YamlDocument
    common: dict[str, Any] = field(default_factory=lambda: {"model": "conv1"})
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

    def _entries(self, place: KeyPath) -> Iterator[tuple[str, Any, KeyPath]]:
        """Yield name, value and place of each entry in a mapping; ignored ones are only noted in `ignored`."""
        for name, value in self.mapping(place).items():
            if name in IGNORED:
                self.ignored.add(name)
            else:
                yield str(name), value, (*place, str(name))

    def _convert(self, place: KeyPath, value: Any) -> Any:
        """The meaning of a value that is used here, and not passed on to an option. Raises OptionsError."""
        try:
            return convert_untyped(value)
        except OptionsError as error:
            self.document.fail(place, str(error))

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
        handlers: dict[str, Callable[[KeyPath, Any], None]] = {
            "data_split_type": lambda place, value: self._set_common(
                "data_split", self._look_up(place, value, SPLITS), place
            ),
            "loss": lambda place, value: self._set_common("loss", self._look_up(place, value, LOSSES), place),
            "graph": lambda place, value: self._translate_graph(place),
            "model": lambda place, value: self._translate_model(place),
            "individual_training": lambda place, value: self._translate_solo(place),
        }
        for name, value, place in self._entries(("experiment",)):
            if name in renamed:
                self._set_common(renamed[name], value, place)
            elif name in handlers:
                handlers[name](place, value)
            else:
                self._fail_unknown(place, (*renamed, *handlers))
        self.common.setdefault("loss", LOSSES["NLL"])

    def _fail_unknown(self, place: KeyPath, known: tuple[str, ...]) -> None:
        self.document.fail(place, f"unknown setting '{place[-1]}': there are {', '.join(known)}")

    def _translate_graph(self, place: KeyPath) -> None:
        kind = self._look_up((*place, "type"), self.mapping(place).get("type"), GRAPHS)
        names = {"num_nodes": "workers", "type": "graph", "p": "graph_p", "gen_attempts": "graph_attempts"}
        for name, value, inner in self._entries(place):
            if name not in names:
                self._fail_unknown(inner, tuple(names))
            elif kind == "random" or name in ("num_nodes", "type"):
                self._set_common(names[name], value, inner)

    def _translate_model(self, place: KeyPath) -> None:
        """Translate the model's settings; pixels are normalised, as in the published runs."""
        params: dict[str, Any] = {"normalize": True}
        for name, value, inner in self._entries(place):
            if name not in MODEL_PARAMS:
                self._fail_unknown(inner, tuple(MODEL_PARAMS))
            params[MODEL_PARAMS[name]] = value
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

    def translate_problem(self, number: int, place: KeyPath) -> None:
        run: dict[str, Any] = {}
        for name, value, inner in self._entries(place):
            self.lines["runs", number, PROBLEM_OPTIONS.get(name, name)] = inner
            if name in PROBLEM_OPTIONS:
                run[PROBLEM_OPTIONS[name]] = value
            elif name == "metrics":
                self._translate_metrics(inner, value)
            elif name == "metrics_config":
                self._translate_frequency((*inner, "evaluate_frequency"), self.mapping(inner).get("evaluate_frequency"))
            elif name == "evaluate_frequency":
                self._translate_frequency(inner, value)
            elif name == "verbose_evals":
                self.common["verbose"] = self.common.get("verbose", False) or bool(self._convert(inner, value))
            elif name == "optimizer_config":
                run |= self._translate_optimizer(number, inner)
            else:
                self._fail_unknown(
                    inner, (*PROBLEM_OPTIONS, "metrics", "metrics_config", "verbose_evals", "optimizer_config")
                )
        self.lines["runs", number] = place
        if "mode" not in run:
            self.document.fail(place, f"{place[-1]}: no optimizer_config: give one with an alg_name")
        self.runs.append({"name": str(place[-1]), **run})

    def _translate_metrics(self, place: KeyPath, value: Any) -> None:
        names = value if isinstance(value, list) else [value]
        shown = [self._look_up(place, name, METRICS) for name in names]
        self._set_common("show", list(dict.fromkeys([*self.common.get("show", ()), *shown])), place)

    def _translate_frequency(self, place: KeyPath, value: Any) -> None:
        """Set the number of rounds between validations, which must be the same for all problems."""
        every = f"{value} rounds"
        if self.common.get("evaluate_every", every) != every:
            self.document.fail(place, "evaluate_frequency: one for all problems: it is another one above")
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
        return options | self._translate_decay(number, place, config)

    def _translate_decay(self, number: int, place: KeyPath, config: Mapping[str, Any]) -> dict[str, Any]:
        """The schedule of a learning rate that decays from primal_lr_start to primal_lr_finish; empty if constant."""
        kind = self._look_up((*place, "lr_decay_type"), config.get("lr_decay_type", "constant"), DECAYS)
        if kind == "constant":
            return {}
        start = _positive_float(self._convert(place, config.get("primal_lr_start")))
        finish = _positive_float(self._convert(place, config.get("primal_lr_finish")))
        if start is None or finish is None:
            where = (*place, "lr_decay_type")
            self.document.fail(where, f"lr_decay_type: {kind} needs a primal_lr_start and a primal_lr_finish above 0")
        self.lines["runs", number, "schedule_params"] = (*place, "primal_lr_finish")
        return {"schedule": kind, "schedule_params": {"end": finish / start}}


def _positive_float(value: Any) -> float | None:
    """`value` as a float; None unless it is a number above 0."""
    is_positive = isinstance(value, (int, float)) and not isinstance(value, bool) and value > 0
    return float(value) if is_positive else None
