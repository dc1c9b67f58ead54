"""The exit codes of litefs-py (sysexits(3))."""

USAGE, DATA, NO_INPUT, UNAVAILABLE, SOFTWARE = 64, 65, 66, 69, 70
CANNOT_CREATE, IO, TRY_AGAIN, NO_PERMISSION, CONFIG = 73, 74, 75, 77, 78
# A release has failed, and was not taken back.
RELEASE_FAILED = 79
