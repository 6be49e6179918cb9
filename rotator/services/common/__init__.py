"""Code that several services share: connections, name resolution, errors and file checks."""
