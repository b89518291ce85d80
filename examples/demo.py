"""What `make demo` runs: train LeNet on 1 rank and on 3, and compare the weights. Start it without mpirun."""

import json
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import torch

# LeNet has no dropout and no ReLU, and SGD does not divide by small gradients as Adam does. So rounding errors stay
# small, whatever the CPU. A GPU may round its convolutions to fewer digits than float32 has.
TRAINING = "TrainingDriver --model lenet --data digits --optimizer momentum --lr 0.05 --epochs 10"
OUTPUT = "--device cpu --output demo --overwrite"
# Rounding moves the weights by about 1e-6 of their norm.
TOLERANCE = 1e-4


class Result(NamedTuple):
    weights: torch.Tensor
    accuracy: float


def train(ranks: int) -> Result:
    """Train on so many ranks, and read the files that the job leaves. Its log is shown only if it fails."""
    command = f"mpirun -np {ranks} {TRAINING}"
    print(command, flush=True)
    arguments = f"{command} {OUTPUT} --trial-name np{ranks}".split()
    job = subprocess.run(arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if job.returncode:
        sys.exit(f"{job.stdout}The training has failed with the exit code {job.returncode}.")
    state = torch.load(f"demo/lenet_np{ranks}_weights.pt")
    history = json.loads(Path(f"demo/lenet_np{ranks}_history.json").read_text())
    weights = torch.cat([tensor.flatten() for tensor in state.values()])
    return Result(weights, history["epochs"][-1]["val_acc"])


def compare(one: Result, three: Result) -> None:
    """Print how far the weights are apart, and exit with an error if rounding does not explain it."""
    difference = three.weights - one.weights
    distance = float(difference.norm() / one.weights.norm())
    print(f"\nValidation accuracy: {one.accuracy:.2%} on 1 rank, {three.accuracy:.2%} on 3 ranks.")
    print(f"The {len(difference):,} weights differ by {distance:.1e} of their norm, ", end="")
    print(f"and none by more than {difference.abs().max():.1e}.")
    if not distance <= TOLERANCE:  # also if it is nan
        sys.exit(f"That is more than rounding explains ({TOLERANCE:.0e}): the two trainings are not the same.")
    print("That is the rounding of float32, which has about 7 digits: 3 ranks add the same gradients in another order.")


if __name__ == "__main__":
    compare(train(1), train(3))
    print("\nLearning curves: demo/lenet_np1_curves.png and demo/lenet_np3_curves.png")
