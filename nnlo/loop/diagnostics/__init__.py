"""The warnings of a custom loop. They observe the script, and decide nothing that is trained."""
