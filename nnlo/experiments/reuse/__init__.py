"""Which results of earlier commands an experiment can use again."""
