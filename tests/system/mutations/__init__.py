"""Mutation testing: plant one fault at a time, and check that the model test or the checker notices."""
