"""State that the processes of one worker share: the slot table, the control log and wakeup pipes."""
