"""Everything that knows Redis: key names, connections, Lua scripts and read-only queries.

Each change to a queue is one script, so the change is atomic. No other package sends Redis commands.
"""
