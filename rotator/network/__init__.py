"""Networking code that all adapters share: connecting, timeouts, TLS, proxies and error messages.

Each client passes these pieces to its own library. Importing this package changes nothing else in
the process.
"""
