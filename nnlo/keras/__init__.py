"""Keras 3 models on the torch backend. The rest of nnlo reaches this package only through `nnlo.adapter`.

`adapter_of(module)` gives a `ModelAdapter` for a torch model, and loads the `KerasAdapter` for a Keras model.
"""
