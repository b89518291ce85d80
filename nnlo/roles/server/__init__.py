"""The parameter server pattern: the master, its workers, and aggregators between them."""
