"""The Debian of the scenarios is made once, also if several steps need it at the same time."""

from concurrent.futures import ThreadPoolExecutor

from nspawn import debian

# It stands for mmdebstrap, whose last argument is the directory. It takes long enough for the second caller to come.
MAKER = """#!/bin/sh -e
for directory; do :; done
echo >> "$0.calls"
mkdir -p "$directory/etc/systemd/system"
sleep 0.5
test -d "$directory"
"""


def test_two_callers_get_one_debian(tmp_path, monkeypatch):
    maker = tmp_path / "maker"
    maker.write_text(MAKER)
    maker.chmod(0o755)
    monkeypatch.delenv("LITEFS_PY_DEBIAN", raising=False)
    monkeypatch.setattr(debian, "ROOT", tmp_path)
    monkeypatch.setattr(debian, "KEPT", tmp_path / "kept")
    monkeypatch.setattr(debian, "maker", lambda: maker)
    with ThreadPoolExecutor() as threads:
        first, second = threads.map(debian.base, [debian.DOCKER] * 2)
    assert first == second and (first / "etc/machine-id").exists()
    assert (tmp_path / "maker.calls").read_text() == "\n"
