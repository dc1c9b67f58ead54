"""I/O: HTTP, SQLite, files, processes and configuration. It imports the use cases and the domain."""
