"""Messages and collectives in shared memory, between the ranks of one host."""
