"""Switches between two clusters with `basalt mirror`, under stock clients."""
