"""The search of `nnlo.search`, whose model, data and options are Python objects."""
