"""Redis Cluster: its topology, connections to its primaries, and clients that resend what a node has refused.

redis-py's cluster client is not used. It follows an ``ASK`` with ``ASKING``, which would let a script run on a node
that has only some of a partition's keys. These clients wait until the migration of the hash slot has ended.
"""
