"""Checkpoints: a long job saves its state, gives its slot to a waiting job, and resumes later.

Start with ``checkpoints.py``, which tasks call, and then ``job.py``. ``lua/_preemption.lua`` decides when a job yields.
"""
