"""The options of a training, in sections that check themselves."""
