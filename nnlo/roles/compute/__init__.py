"""What every worker does with a batch: read it ahead, compute its gradient, and average that in a `BatchGroup`."""
