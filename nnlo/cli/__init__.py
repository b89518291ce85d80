"""The command lines: parsing, help, and what each command does with its options."""
