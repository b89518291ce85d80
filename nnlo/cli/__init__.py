"""What the commands share: parsing, and resolving options into a run."""
