"""Topics for threads, generated from `aio`."""
