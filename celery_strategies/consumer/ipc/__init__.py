"""State that the processes of one worker share: the slot table, the control log, the run log and wakeup pipes.

Start with ``shared.py``, which creates them all.
"""
