"""What operators are told about one target: its status, labels, outages, waits and incidents."""
