"""Operations that an operator requests for one target, such as rotate, roll back and suspend.

Each operation is a function that takes an `Operation` and returns an `Outcome`. It runs in the
operator's own process, and calls the same reconciler as the daemon, through `loop.run_until`.

The claim in a target's ledger keeps processes apart, so an operation works with any number of
daemons, including none. If another process is changing the target, the operation waits for it.
"""
