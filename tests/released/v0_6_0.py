"""The calls behind the files in v0_6_0/, which version 0.6.0 wrote. They run in a copy of format1/inputs."""

from pathlib import Path

import torch
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.launch import launch
from tests.released import v0_1_0_third, v0_3_0
from tests.released.trainings import FORMAT1, MOMENTUM, EpochCounter
from tests.released.v0_6_0_data import AugmentedDataset, Network, SequenceDataset, mix_samples, pad_sequences

FOLDER = FORMAT1.with_name("v0_6_0")
BATCH = 16

#: The class of the dataset, the collate_fn, and options of `fit`.
FITS = {
    "padded": (SequenceDataset, pad_sequences, {"micro_batch": 4}),
    "mixed": (AugmentedDataset, mix_samples, {"micro_batch": 4, "fixed_micro_batches": True}),
    "augmented": (AugmentedDataset, None, {}),
    "augmented_gathered": (AugmentedDataset, None, {"micro_batch": 4, "loss": v0_3_0.dice_loss}),
}
#: The number of ranks, by the kind of loop in v0_6_0_loop.py.
LOOPS = {"padded": 3, "augmented": 2}
MID_LOOP = 7


def fit(name, interrupt_at=0, workers=3):
    """Start or resume a training in the folder `stored`; returns what is repeatable of its result."""
    dataset_class, collate, options = FITS[name]
    options = {**v0_1_0_third.COMMON, **MOMENTUM, **options}
    options |= {"checkpoint": "stored", "restore": "auto", "keep": 1, "split_batches": True}
    del options["batch"]
    train_arrays, val_data = v0_1_0_third.read_data()
    loader = DataLoader(dataset_class(*map(torch.from_numpy, train_arrays)), BATCH, shuffle=True, collate_fn=collate)
    torch.manual_seed(5)
    model = Network()
    callbacks = [EpochCounter(interrupt_at)]
    history = nnlo.fit(model, loader, val_data, comm=VirtualWorld(workers + 1), callbacks=callbacks, **options)
    weights = [value for tensor in model.state_dict().values() for value in tensor.flatten().tolist()]
    return {"weights": weights, **v0_1_0_third.summarize(history)}


def launch_loop(name, interrupts=False):
    """Start or resume v0_6_0_loop.py in the folder `stored`; returns how the job has ended."""
    script = Path(__file__).with_name("v0_6_0_loop.py")
    root = {"PYTHONPATH": str(Path(__file__).parents[2])}
    return launch(LOOPS[name], [script, name, str(MID_LOOP if interrupts else 0)], env=root)
