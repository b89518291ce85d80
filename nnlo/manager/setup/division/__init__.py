"""Compares a batch with its parts before training, so that batches are divided only if that keeps the result.

- `loss_inputs.py` comes first, and looks for reasons not to gather the outputs and labels for a loss function.
- `samples.py` reads a batch, and its parts as the workers would get them.
- `passes.py` computes the gradient and the buffers of the batch, and then those of each part.
- `replay.py` stands in for the other workers, so that a worker runs the parts one after the other, without a message.
- `comparison.py` tells a true difference from rounding and noise.
- `trial.py` leads through these steps, and returns a `PartsVerdict`. `manager/setup/loss_rule.py` acts on it.
- `conditions.py` and `advice.py` have the conditions by which it decides, and what it then tells the user.
- `late.py` repeats the trial during the training.
"""
