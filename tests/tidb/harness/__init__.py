"""Starts Basalt clusters with stock TiDB, and sends SQL to them."""
