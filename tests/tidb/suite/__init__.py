"""Runs the files of tests/integrationtest in the TiDB module, and compares the output with their results."""
