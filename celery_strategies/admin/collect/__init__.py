"""Read the state of the broker into the model of ``snapshot.py``, and add it up for display.

Start with ``read.py``.
"""
