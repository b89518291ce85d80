"""What the rules of `nnlo.combinations` need to know of a run, beyond its options."""

from __future__ import annotations

from nnlo import combinations as terms
from nnlo.adapter import adapter_of
from nnlo.algos.allreduce import Allreduce
from nnlo.algos.downpour import Downpour
from nnlo.combinations import Facts, check_rules
from nnlo.comm.base import World
from nnlo.comm.virtual.local import LocalWorld
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.arrays.dataset import ArrayDataset
from nnlo.data.base import Data
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.logs import LOG
from nnlo.model.manual.trial import TrialStep
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.schedules import Plateau
from nnlo.training.algo import Algo
from nnlo.training.config.run_config import RunConfig
from nnlo.training.plan.job_plan import JobPlan


def describe_options(config: RunConfig, algo: Algo, has_model_scheduler: bool) -> Facts:
    """The facts that follow from the settings alone, without ranks, data or a model."""
    facts = config.facts | algo.facts()
    if config.training.validation_freq and algo.validate_every:
        facts["--validate-every"] = True
    facts[terms.SCHEDULER] = bool(config.scheduler or has_model_scheduler or isinstance(config.schedule, Plateau))
    if optimizer := algo.algorithm.worker_optimizer or algo.optimizer:
        facts[terms.SCHEDULER] |= optimizer.kind is None  # set-up sees whether the function returns a scheduler
    return facts


def describe_world(world: World) -> Facts:
    """The facts about where the ranks run: in one process, or on the virtual clock."""
    is_alone = isinstance(world, LocalWorld)
    return {terms.ONE_PROCESS: is_alone, terms.VIRTUAL: isinstance(world, VirtualWorld) and not is_alone}


def describe_data(data: Data) -> Facts:
    """The facts about the kind of the training data."""
    sampler = data.sampler if isinstance(data, DatasetData) else None
    is_loader = isinstance(data, DatasetData) and data.loader is not None
    return {
        terms.DATASET: isinstance(data, DatasetData),
        terms.ARRAYS: isinstance(data, DatasetData) and isinstance(data.dataset, ArrayDataset),
        terms.GENERATOR: data.makes_batches,
        terms.SAMPLER: sampler is not None,
        terms.OWN_ORDER: is_loader or (data.makes_batches and not isinstance(data, PyDatasetData)),
        terms.SHUFFLING_LOADER: isinstance(data, DatasetData) and is_loader and data.shuffles and sampler is None,
        "--batch all": data.is_full_batch,
        "--preload-data": data.preloading > 0,
        "shards_itself": data.makes_batches and data.shards_itself and not isinstance(data, PyDatasetData),
        "data_class": type(data).__name__,
        "sampler": sampler and sampler.name,
    }


def describe_steps(job: JobPlan, model: OptimizedModel) -> Facts:
    """The facts that trying the model and its optimizer has shown."""
    is_manual = isinstance(job.loss.step.training, TrialStep)
    is_alone = job.topology.workers == 1 and job.topology.masters == 1
    return {
        terms.KERAS: adapter_of(model.module).is_keras,
        terms.MANUAL: is_manual,
        terms.CLOSURE: model.needs_closure and not is_manual,
        terms.GROUPS: bool(model.groups),
        terms.MUTATION: bool(model.layout.mutated),
        "parameter": min((slot.name for slot in model.layout.mutated), default=""),
        terms.SAMPLES: job.topology.workers > 1 and job.weight_index is not None,
        terms.ALLREDUCE: type(job.algorithm) is Allreduce or (type(job.algorithm) is Downpour and is_alone),
    }


def check_facts(job: JobPlan, facts: Facts) -> None:
    """Raise OptionsError if the job's options are not compatible with `facts`."""
    check_rules(job.config.facts | facts)


def warn_of_unread_options(job: JobPlan, validates: bool) -> None:
    """Warn of options that the user has given and that have no effect; defaults of a model or data set do not count."""
    given = {term: value for term, value in job.config.facts.items() if term not in job.config.default_flags}
    if job.validate_every is None:  # 0 has turned validation off
        given.pop("--validate-every", None)
    if job.kind.is_loop:  # its epochs always count, and the user need not have given them
        given.pop("--epochs", None)
    has_step = job.given_loss.step.validation is not None
    given[terms.VALIDATION_STEP] = has_step and not job.config.training.model_accuracy
    for warning in check_rules(given | {terms.VALIDATION: validates}):
        LOG.warning("%s", warning)
