"""In-memory fakes of the ports, with fault injection at every call."""
