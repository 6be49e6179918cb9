"""The health check: verifies the configuration, the connections and the served keys."""
