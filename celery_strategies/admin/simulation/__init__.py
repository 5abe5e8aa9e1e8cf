"""The strategies and fair share in plain Python, to predict an order without Redis.

Start with ``worker.py``, the twin of a fetch. ``fair_share.py`` is the twin of the choice of a tenant.
"""
