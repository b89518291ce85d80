"""BatchNorm over the global batch: each layer normalises with the statistics of all workers' samples."""
