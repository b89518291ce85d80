"""The search of a function that does the whole work of a trial, with or without nnlo."""
