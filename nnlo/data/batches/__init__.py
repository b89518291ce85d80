"""What all loaders have in common, and the loader that assembles batches from the shuffle buffer."""
