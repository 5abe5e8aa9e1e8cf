"""Unique and debounced jobs: a call is dropped or merged while an equal job holds its key.

Start with ``declarations.py``, and then ``publisher.py``. ``scopes.py`` says which calls are equal, and
``lua/_unique.lua`` has the rules.
"""
