"""A sample of the data of each released layout. ``python -m tests.layouts`` writes that of the current one."""
