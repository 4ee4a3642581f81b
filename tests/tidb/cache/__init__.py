"""The return of memory after a change of the block cache, as a benchmark."""
