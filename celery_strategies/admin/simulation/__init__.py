"""The *twins* of the scripts in plain Python, to predict an order without Redis.

Start with ``worker.py``, the twin of a fetch. ``fair_share.py`` is the twin of the choice of a tenant. The
twins of the strategies are in ``strategies.py``, at the top of the package.
"""
