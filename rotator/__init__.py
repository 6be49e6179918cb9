"""Rotates OpenRouter API keys: creates a new key, publishes it and retires the old key.

For each target, `engine.reconcile.reconcile` observes the state, gets one action from
`core.planner.plan.plan_target`, executes that action, and repeats. A key goes through five stages:

1. Create: `engine.actions.rotate.execute_rotation` claims the target, creates a key and verifies it.
2. Publish: the same function writes the key to the secret and records it in the ledger. Then
   `engine.actions.deliver.deliver_served_key` updates the application's files and runs the hooks.
3. Grace: the old key keeps working until `core.rules.drain.compute_stage` finds that its grace
   period is over and that the key is unused.
4. Disable: `engine.actions.retire.disable_old_key` starts the quarantine, which allows a rollback.
5. Delete: `engine.actions.retire.delete_old_key` follows the quarantine.

`daemon.loop` decides when each target is reconciled. `contributing/architecture.md` in the
repository describes the layers.
"""

__version__ = "0.23.0"
