"""Leak response: identify leaked keys, replace them where they are served, and disable them.

`candidates.find_candidates` turns any text into a request, and `workflow.respond_to_leak` executes
the request.
"""
