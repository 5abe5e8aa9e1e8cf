"""Looking at a running system and steering it: one module for each question.

The functions return plain data, print nothing, and need no worker. Commands show what they return.
"""
