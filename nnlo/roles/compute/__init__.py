"""What every worker does with a batch: read it ahead, and compute its gradient."""
