"""Reads experiment files of nn_distributed_training, the code published with DiNNO (javieryu/nn_distributed_training).

Such a file has `experiment` and `problem_configs`, which are translated into our `experiment` and `runs`; errors still
name the original lines. Settings that have no meaning here are ignored, and their names reported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from nnlo.errors import OptionsError
from nnlo.experiments.yaml_document import Document, Place
from nnlo.text.yaml_reader import convert_untyped

PROBLEMS = "problem_configs"
PASSED_OVER = ("data_dir", "use_cuda", "val_batch_size", "profile")
SPLITS = {"hetero": "label", "random": "even"}
GRAPHS = ("cycle", "complete", "wheel", "random")
METRICS = {
    "forward_pass_count": "forward_passes",
    "validation_loss": "val_loss",
    "consensus_error": "consensus_unit",
    "top1_accuracy": "val_acc",
    "current_epoch": "own_epochs",
}
MODEL = {"num_filters": "num_filters", "kernel_size": "kernel_size", "kernal_width": "kernel_size"}
MODEL |= {"kernal_size": "kernel_size", "linear_width": "linear_width"}
ALONE = {"optimizer": "optimizer", "lr": "lr", "epochs": "epochs", "train_batch_size": "batch"}
CONSENSUS = {
    "rho_init": "rho", "rho_scaling": "rho_scale", "primal_iterations": "primal_steps", "primal_lr": "lr",
    "primal_optimizer": "optimizer", "persistant_primal_opt": "persistent_optimizer",
    "persistent_primal_opt": "persistent_optimizer", "outer_iterations": "rounds", "primal_lr_start": "lr",
}  # fmt: skip
TRACKING = {"alpha": "lr", "init_grads": "init_grads", "outer_iterations": "rounds"}
DESCENT = {"alpha0": "lr", "mu": "dsgd_mu", "outer_iterations": "rounds"}
PLAIN = {"optimizer": "sgd", "momentum": 0.0}
ALGORITHMS: dict[str, tuple[Mapping[str, str], Mapping[str, Any]]] = {
    "dinno": (CONSENSUS, {"mode": "dinno"}),
    "cadmm": (CONSENSUS, {"mode": "dinno"}),
    "dsgt": (TRACKING, {"mode": "dsgt", **PLAIN}),
    "dsgd": (DESCENT, {"mode": "dsgd", "dsgd_order": "combine-then-adapt", **PLAIN}),
}
OF_PROBLEM = {"problem_name": "name", "train_batch_size": "batch"}
LOSSES = {"NLL": "categorical_crossentropy"}
DECAYS = ("constant", "linear", "log")


def is_one(document: Document) -> bool:
    """Whether the document is such a file."""
    return isinstance(document.content, Mapping) and PROBLEMS in document.content


def translated(document: Document) -> tuple[Document, list[str]]:
    """The same experiment in our own format, and the names of the settings that were ignored.

    Raises OptionsError, with the line in the original file, for anything unknown or missing.
    """
    translation = Translation(document)
    translation.experiment()
    for number, name in enumerate(translation.mapping((PROBLEMS,))):
        translation.problem(number, (PROBLEMS, name))
    if not translation.runs:
        document.fail((PROBLEMS,), f"{PROBLEMS}: no problem in it: give one with an optimizer_config")
    content = {"experiment": translation.common, "runs": translation.runs}
    return document.saying(content, translation.lines), sorted(translation.passed)


@dataclass
class Translation:
    document: Document
    common: dict[str, Any] = field(default_factory=lambda: {"model": "conv1"})
    runs: list[dict[str, Any]] = field(default_factory=list)
    lines: dict[Place, Place] = field(default_factory=dict)
    passed: set[str] = field(default_factory=set)

    # Reading the original file.

    def mapping(self, place: Place) -> Mapping[str, Any]:
        found = self.document.content
        for name in place:
            found = found.get(name) if isinstance(found, Mapping) else None
        if not isinstance(found, Mapping):
            self.document.fail(place, f"{place[-1]}: expected settings by name")
        return found

    def entries(self, place: Place) -> Iterator[tuple[str, Any, Place]]:
        """Yield name, value and place of each entry in a mapping; ignored ones are only noted in `passed`."""
        for name, value in self.mapping(place).items():
            if name in PASSED_OVER:
                self.passed.add(name)
            else:
                yield str(name), value, (*place, str(name))

    def untyped(self, place: Place, value: Any) -> Any:
        """The meaning of a value that is used here, and not passed on to an option. Raises OptionsError."""
        try:
            return convert_untyped(value)
        except OptionsError as error:
            self.document.fail(place, str(error))

    def one_of(self, place: Place, value: Any, known: Mapping[str, Any] | tuple[str, ...]) -> Any:
        """The translation of `value`, or `value` itself if `known` is a tuple. Raises OptionsError if it is unknown."""
        if not isinstance(value, str) or value not in known:
            self.document.fail(place, f"{place[-1]}: {value!r} is none of {', '.join(known)}")
        return known[value] if isinstance(known, Mapping) else value

    # The experiment.

    def say(self, name: str, value: Any, place: Place) -> None:
        self.common[name] = value
        self.lines["experiment", name] = place

    def experiment(self) -> None:
        plain = {"name": "name", "output_metadir": "folder", "seed": "seed", "writeout": "writeout"}
        parts: dict[str, Callable[[Place, Any], None]] = {
            "data_split_type": lambda place, value: self.say("data_split", self.one_of(place, value, SPLITS), place),
            "loss": lambda place, value: self.say("loss", self.one_of(place, value, LOSSES), place),
            "graph": lambda place, value: self.graph(place),
            "model": lambda place, value: self.model(place),
            "individual_training": lambda place, value: self.alone(place),
        }
        for name, value, place in self.entries(("experiment",)):
            if name in plain:
                self.say(plain[name], value, place)
            elif name in parts:
                parts[name](place, value)
            else:
                self.unknown(place, (*plain, *parts))
        self.common.setdefault("loss", LOSSES["NLL"])

    def unknown(self, place: Place, known: tuple[str, ...]) -> None:
        self.document.fail(place, f"unknown setting '{place[-1]}': there are {', '.join(known)}")

    def graph(self, place: Place) -> None:
        kind = self.one_of((*place, "type"), self.mapping(place).get("type"), GRAPHS)
        names = {"num_nodes": "workers", "type": "graph", "p": "graph_p", "gen_attempts": "graph_attempts"}
        for name, value, inner in self.entries(place):
            if name not in names:
                self.unknown(inner, tuple(names))
            elif kind == "random" or name in ("num_nodes", "type"):
                self.say(names[name], value, inner)

    def model(self, place: Place) -> None:
        """Translate the model's settings; pixels are normalised, as in the published runs."""
        found: dict[str, Any] = {"normalize": True}
        for name, value, inner in self.entries(place):
            if name not in MODEL:
                self.unknown(inner, tuple(MODEL))
            found[MODEL[name]] = value
        self.say("model_params", found, place)

    def alone(self, place: Place) -> None:
        wanted, found = False, {}
        for name, value in self.mapping(place).items():
            if name == "train_solo":
                wanted = bool(self.untyped((*place, name), value))
            elif name in ALONE:
                found[ALONE[name]] = value
            elif name not in (*PASSED_OVER, "verbose"):
                self.unknown((*place, name), ("train_solo", *ALONE))
        if wanted:
            self.say("solo", found or True, place)

    # Problems, each of which becomes a run.

    def problem(self, number: int, place: Place) -> None:
        run: dict[str, Any] = {}
        for name, value, inner in self.entries(place):
            self.lines["runs", number, OF_PROBLEM.get(name, name)] = inner
            if name in OF_PROBLEM:
                run[OF_PROBLEM[name]] = value
            elif name == "metrics":
                self.metrics(inner, value)
            elif name == "metrics_config":
                self.frequency((*inner, "evaluate_frequency"), self.mapping(inner).get("evaluate_frequency"))
            elif name == "evaluate_frequency":
                self.frequency(inner, value)
            elif name == "verbose_evals":
                self.common["verbose"] = self.common.get("verbose", False) or bool(self.untyped(inner, value))
            elif name == "optimizer_config":
                run |= self.optimizer(number, inner)
            else:
                self.unknown(inner, (*OF_PROBLEM, "metrics", "metrics_config", "verbose_evals", "optimizer_config"))
        self.lines["runs", number] = place
        if "mode" not in run:
            self.document.fail(place, f"{place[-1]}: no optimizer_config: give one with an alg_name")
        self.runs.append({"name": str(place[-1]), **run})

    def metrics(self, place: Place, value: Any) -> None:
        names = value if isinstance(value, list) else [value]
        shown = [self.one_of(place, name, METRICS) for name in names]
        self.say("show", list(dict.fromkeys([*self.common.get("show", ()), *shown])), place)

    def frequency(self, place: Place, value: Any) -> None:
        """Set the number of rounds between validations, which must be the same for all problems."""
        every = f"{value} rounds"
        if self.common.get("evaluate_every", every) != every:
            self.document.fail(place, "evaluate_frequency: one for all problems: it is another one above")
        self.say("evaluate_every", every, place)

    def optimizer(self, number: int, place: Place) -> dict[str, Any]:
        given = self.mapping(place)
        names, run = self.one_of((*place, "alg_name"), given.get("alg_name"), ALGORITHMS)
        found, rates = dict(run), ("lr_decay_type", "primal_lr_finish") if names is CONSENSUS else ()
        for name, value, inner in self.entries(place):
            if name in names:
                found[names[name]] = value
                self.lines["runs", number, names[name]] = inner
            elif name not in (*rates, "alg_name"):
                self.unknown(inner, (*names, *rates))
        return found | self.decay(number, place, given)

    def decay(self, number: int, place: Place, given: Mapping[str, Any]) -> dict[str, Any]:
        """The schedule of a learning rate that decays from primal_lr_start to primal_lr_finish; empty if constant."""
        kind = self.one_of((*place, "lr_decay_type"), given.get("lr_decay_type", "constant"), DECAYS)
        if kind == "constant":
            return {}
        start = rate(self.untyped(place, given.get("primal_lr_start")))
        finish = rate(self.untyped(place, given.get("primal_lr_finish")))
        if start is None or finish is None:
            where = (*place, "lr_decay_type")
            self.document.fail(where, f"lr_decay_type: {kind} needs a primal_lr_start and a primal_lr_finish above 0")
        self.lines["runs", number, "schedule_params"] = (*place, "primal_lr_finish")
        return {"schedule": kind, "schedule_params": {"end": finish / start}}


def rate(value: Any) -> float | None:
    """`value` as a float; None unless it is a number above 0."""
    is_one = isinstance(value, (int, float)) and not isinstance(value, bool) and value > 0
    return float(value) if is_one else None
