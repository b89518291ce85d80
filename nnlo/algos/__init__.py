"""The registry of training modes, one line each."""

from nnlo.algos.allreduce import Allreduce, AllreduceOptions
from nnlo.algos.base import (
    Algorithm,
    CollectiveAlgorithm,
    InitContext,
    Lineage,
    Mode,
    Pattern,
    Place,
    ServerAlgorithm,
    ServerOptions,
    SyncEveryOptions,
    Update,
    UpdateInfo,
)
from nnlo.algos.choco import Choco, ChocoOptions
from nnlo.algos.dana import Dana
from nnlo.algos.dinno import Dinno, DinnoOptions
from nnlo.algos.downpour import Downpour, DownpourOptions
from nnlo.algos.dsgd import Dsgd, DsgdOptions
from nnlo.algos.dsgt import Dsgt, DsgtOptions
from nnlo.algos.easgd import Easgd, EasgdOptions
from nnlo.algos.gem import Gem, GemOptions
from nnlo.algos.gossip import GossipAlgorithm, Value
from nnlo.algos.hogwild import Hogwild
from nnlo.algos.local import Local, LocalOptions
from nnlo.algos.local_scaling import refit_elastic, scale_elastic, scale_gem, scale_local
from nnlo.algos.next import Next, NextOptions
from nnlo.algos.prox_pda import ProxPda, ProxPdaOptions
from nnlo.algos.scaling import scale_by_root, scale_downpour, scale_gradients
from nnlo.algos.sign import Sign, SignOptions
from nnlo.algos.vote import BinnedVote, BinnedVoteOptions
from nnlo.algos.voting import VoteOptions
from nnlo.algos.worker_optimizer import WorkerOptimizerOptions
from nnlo.compress.options import CompressOptions
from nnlo.registry import Registry
from nnlo.topology.graphs import GraphOptions

#: Votes are integer levels, not gradients: a step moves a weight by the learning rate times its level, much as Adam
#: moves it by about its learning rate.
SIGN_DEFAULTS = {"optimizer": "sgd", "lr": 1e-3}
VOTE_DEFAULTS = {"optimizer": "sgd", "lr": 5e-4}

#: Gossip uses plain SGD in theory and in practice; DiNNO minimises a small problem in each round, which suits Adam.
ALONG_GRADIENTS = {"optimizer": "sgd", "lr": 0.1}
PRIMAL = {"optimizer": "adam", "lr": 5e-3}
#: Prox-PDA and NEXT scale the rate; with their other defaults, both take steps of 0.1 on a cycle.
PROXIMAL = {"optimizer": "sgd", "lr": 1.0}
SURROGATE = {"optimizer": "sgd", "lr": 0.5}

#: What to use instead of --optimizer and its options in modes whose workers have optimizers of their own.
WORKERS_OWN = {
    "optimizer": "--worker-optimizer",
    "lr": "--worker-optimizer-params lr=...",
    "momentum": "--worker-optimizer-params momentum=...",
    "weight_decay": "--worker-optimizer-params weight_decay=...",
    "optimizer_params": "--worker-optimizer-params",
}
ELASTIC = {**WORKERS_OWN, "lr": "--elastic-lr", "momentum": "--elastic-momentum"}
ENERGY = {
    "optimizer": "--gem-lr (and --gem-adaptive for steps like Adam's)",
    "lr": "--gem-lr",
    "momentum": "--gem-momentum",
}

#: Options that several modes share; the help lists them before those of single modes.
SHARED = (SyncEveryOptions, ServerOptions, GraphOptions, CompressOptions, WorkerOptimizerOptions, VoteOptions)


def downpour(options: DownpourOptions) -> ServerAlgorithm:
    """Downpour SGD, whose steps are taken by the master or, with --hogwild, by the workers themselves."""
    return Hogwild(options) if options.hogwild else Downpour(options)


MODES: Registry[Mode] = Registry("mode")
MODES.register(
    "downpour", Mode(DownpourOptions, downpour, needs_optimizer=True, scale=scale_downpour), aliases=("sgd",)
)
MODES.register(
    "easgd", Mode(EasgdOptions, Easgd, needs_optimizer=False, instead=ELASTIC, scale=scale_elastic, refit=refit_elastic)
)
MODES.register("gem", Mode(GemOptions, Gem, needs_optimizer=False, instead=ENERGY, scale=scale_gem))
# "split" has the same maths; how its workers get their batches is up to `nnlo.training.default_mode`.
MODES.register(
    "allreduce", Mode(AllreduceOptions, Allreduce, needs_optimizer=True, scale=scale_gradients), aliases=("split",)
)
MODES.register("local", Mode(LocalOptions, Local, needs_optimizer=False, instead=WORKERS_OWN, scale=scale_local))
MODES.register(
    "sign",
    Mode(SignOptions, Sign, needs_optimizer=True, defaults=SIGN_DEFAULTS, clips=False, votes=True, scale=scale_by_root),
)
MODES.register(
    "vote",
    Mode(
        BinnedVoteOptions,
        BinnedVote,
        needs_optimizer=True,
        defaults=VOTE_DEFAULTS,
        clips=False,
        votes=True,
        scale=scale_by_root,
        warnings={"weight_decay": "shrinks the weights: the decay of the bounds is --decay-min and --decay-max"},
    ),
)
MODES.register("dsgd", Mode(DsgdOptions, Dsgd, needs_optimizer=True, defaults=ALONG_GRADIENTS))
MODES.register("dsgt", Mode(DsgtOptions, Dsgt, needs_optimizer=True, defaults=ALONG_GRADIENTS, clips=False))
MODES.register("dinno", Mode(DinnoOptions, Dinno, needs_optimizer=True, defaults=PRIMAL))
MODES.register("prox-pda", Mode(ProxPdaOptions, ProxPda, needs_optimizer=True, defaults=PROXIMAL))
MODES.register("next", Mode(NextOptions, Next, needs_optimizer=True, defaults=SURROGATE, clips=False))
MODES.register("choco", Mode(ChocoOptions, Choco, needs_optimizer=True, defaults=ALONG_GRADIENTS))
MODES.register("dana", Mode(SyncEveryOptions, Dana, needs_optimizer=True, defaults={"optimizer": "momentum"}))

__all__ = [
    "MODES",
    "SHARED",
    "Algorithm",
    "CollectiveAlgorithm",
    "GossipAlgorithm",
    "InitContext",
    "Lineage",
    "Mode",
    "Pattern",
    "Place",
    "ServerAlgorithm",
    "Update",
    "UpdateInfo",
    "Value",
]
