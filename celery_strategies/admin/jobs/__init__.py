"""Find, retry, move, cancel and delete jobs."""
