"""Training loops that are composed of the habits of public scripts, and run in plain torch and under nnlo.

`script.py` has the usual loop. A habit is a subclass that changes one thing in it, `cases.py` draws some habits from a
seed and inherits from them all, and `checks.py` says what must hold. `python -m tests.support.habits` runs any seeds.
"""
