"""Logic that is independent of I/O. It imports only the domain."""
