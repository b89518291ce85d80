"""The collective and gossip patterns: workers exchange among themselves, and rank 0 coordinates."""
