"""Machines of QEMU, beside or in place of containers. They boot the disk image of `make qcow2` (image.py), or resemble
those of a NixOS test (direct.py). Standard library only."""
