"""Models: building them, their losses and metrics, gradients and evaluation."""

from nnlo.model.builder import ModelBuilder, ModelFromJson, ModelPytorch
from nnlo.model.checks import check_fit
from nnlo.model.gradient import BatchGradient
from nnlo.model.losses import LOSSES, Loss, get_loss
from nnlo.model.metrics import METRICS, Metric, get_metrics
from nnlo.model.precision import AMP, check_amp, get_amp
from nnlo.model.scores.whole_set import WholeSetMetric
from nnlo.model.source import load_model, ready_made
from nnlo.model.step.evaluation import evaluate
from nnlo.model.step.gradient_step import GradientStep
from nnlo.model.user_code import user_code
from nnlo.model.weight_files import load_weights

__all__ = [
    "AMP",
    "LOSSES",
    "METRICS",
    "BatchGradient",
    "GradientStep",
    "Loss",
    "Metric",
    "ModelBuilder",
    "ModelFromJson",
    "ModelPytorch",
    "WholeSetMetric",
    "check_amp",
    "check_fit",
    "evaluate",
    "get_amp",
    "get_loss",
    "get_metrics",
    "load_model",
    "load_weights",
    "ready_made",
    "user_code",
]
