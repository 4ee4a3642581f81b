"""Backup and restore from end to end, with stock br and with `basalt backup`."""
