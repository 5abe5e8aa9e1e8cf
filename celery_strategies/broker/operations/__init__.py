"""What operators need of Redis: queries, browsing, editing, the audit log and diagnostics.

Start with ``store.py`` for what changes Redis, and with ``queries.py`` for what reads it.
"""
