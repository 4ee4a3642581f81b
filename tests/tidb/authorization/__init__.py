"""TiDB and its tools on a cluster that enforces authorization."""
