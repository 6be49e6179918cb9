"""The service layer: one workflow for each operation that an operator can request.

A service takes a configuration, a request and callbacks, and returns a value. It decides what is
read and written, and in which order. It never prints, prompts or chooses an exit code, so it can
be called and tested without the command line.
"""
