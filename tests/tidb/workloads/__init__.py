"""Workloads and feature checks through stock TiDB and its tools."""
