"""Keras 3 models on the torch backend. The rest of nnlo reaches this package only through `nnlo.adapter`."""
