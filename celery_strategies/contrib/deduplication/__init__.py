"""Unique and debounced jobs: a call is dropped or merged while an equal job holds its key."""
