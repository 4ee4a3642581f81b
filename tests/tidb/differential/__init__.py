"""Compares what the stores compute for TiDB with what TiDB computes itself."""
