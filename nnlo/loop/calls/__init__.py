"""The calls of a custom loop that build on its collectives: `Run.split` and `Run.log`, with its scores."""
