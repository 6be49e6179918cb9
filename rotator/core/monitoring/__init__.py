"""What operators are told about rotator and the account: alerts, problems, health and liveness."""
