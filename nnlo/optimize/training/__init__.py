"""How a block, or a process that searches alone, trains the trials."""
