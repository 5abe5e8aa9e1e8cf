"""Checkpoints: a long job saves its state, gives its slot to a waiting job, and resumes later."""
