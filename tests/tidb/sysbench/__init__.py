"""sysbench through stock TiDB, as a benchmark."""
