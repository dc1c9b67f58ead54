"""The database backend and its transaction modes."""
