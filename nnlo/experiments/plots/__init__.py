"""The plots that compare the runs of an experiment."""
