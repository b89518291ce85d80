"""The process and the operating system: launchers, memory, threads."""
