"""Which target is looked at when, and by which worker."""
