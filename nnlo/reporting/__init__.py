"""What tells people about a training: loggers, trackers, plots, the report and profiles."""
