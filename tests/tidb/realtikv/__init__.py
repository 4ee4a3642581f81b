"""Runs the Go tests that TiDB has for a real TiKV cluster."""
