"""The schedulers of the operating system: systemd, launchd and cron.

`units`, `property_list` and `crontab` are pure, and render a job as each scheduler's text.
`systemd`, `launchd` and `cron` write that text and run the scheduler's own commands.
"""
