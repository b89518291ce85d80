"""Makes the parts of a batch give its loss, if that loss is a sum of means.

A mean over the labelled samples of a batch is the mean of its parts' means only if each part counts by its labelled
samples. So each term of a loss counts by its own divisor, which autograd has kept for the backward pass.

- `reading.py` reads the `form.py` of a part's loss from its autograd graph, whose nodes `nodes.py` knows by name.
- `rows.py` looks into sums with a count of at most 1, and `pieces.py` into means that are multiplied by their shares.
- `nonlinear.py` finds what no divisor can mend, such as the root of a mean.
- `shares.py` compares the forms of all parts, and gives each term of a part its share.
- `weighing.py` has the backward pass and the recorded loss follow these shares.

`roles/compute/division_guard.py` does this in each step of `fit`, and `loop/stepping/terms.py` in `run.backward`.
"""
