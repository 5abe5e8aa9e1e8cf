"""A sample of the data of each released layout. ``python -m tests.system.layouts`` writes that of the current one."""
