"""The ports that the harness gives to tests."""

from harness.processes import free_port


def test_no_port_is_given_twice():
    """A test chooses the ports of all its machines before the first one listens."""
    ports = [free_port() for _ in range(1000)]
    assert len(set(ports)) == len(ports)
