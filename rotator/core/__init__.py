"""rotator's decision logic, as pure functions over immutable values.

Nothing in this package performs I/O, reads a clock, generates random numbers, logs, or holds a
key's plaintext. The time is always passed in, as `now` or as part of a snapshot.
"""
