"""Measures pushdown on Basalt against the same TiDB on unistore."""
