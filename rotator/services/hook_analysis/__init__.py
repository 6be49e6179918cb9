"""Reads the commands of hooks without running them, to refuse harmful ones and to warn about doubtful ones.

The three readers differ on purpose. `command_advice` also looks inside quotes, as in ``ssh web "docker compose restart"``.
`hook_commands` finds the scripts in a ``case``, which `shell_analysis` does not parse.
"""
