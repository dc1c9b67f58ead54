"""A cluster's CA and certificates of all kinds, made with openssl."""

from pathlib import Path

from harness.processes import run

NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


class Authority:
    """A CA in a directory: `ca.crt` and `ca.key`, as `litefs-py` writes them."""

    def __init__(self, directory: Path):
        self.directory = directory

    @classmethod
    def new(cls, directory: Path, name: str) -> "Authority":
        """`name` has to be CLUSTER.litefs.internal if a cluster is to accept the CA as its own."""
        directory.mkdir(parents=True)
        run(
            "openssl", "req", "-x509", *NEW_KEY, "-keyout", directory / "ca.key",
            "-out", directory / "ca.crt", "-days", "10", "-subj", f"/CN={name}",
            "-addext", f"subjectAltName=DNS:{name}",
            "-addext", "basicConstraints=critical,CA:TRUE",
            "-addext", "keyUsage=critical,keyCertSign,cRLSign",
        )  # fmt: skip
        return cls(directory)

    def issue(self, directory: Path, name: str, days: int = 10) -> Path:
        """Writes `ca.crt`, `node.crt` and `node.key` for this DNS name into a directory. A negative `days` makes an
        expired certificate."""
        directory.mkdir(parents=True, exist_ok=True)
        request, extensions, key = (
            directory / "request",
            directory / "extensions",
            directory / "node.key",
        )
        run("openssl", "req", *NEW_KEY, "-keyout", key, "-out", request, "-subj", f"/CN={name}")
        key.chmod(0o600)
        extensions.write_text(
            f"subjectAltName=DNS:{name}\nextendedKeyUsage=serverAuth,clientAuth\n"
            "basicConstraints=critical,CA:FALSE\n"
        )
        run(
            "openssl", "x509", "-req", "-in", request, "-CA", self.directory / "ca.crt",
            "-CAkey", self.directory / "ca.key", "-CAcreateserial", "-CAserial", directory / "serial",
            "-extfile", extensions, "-out", directory / "node.crt", "-days", days,
        )  # fmt: skip
        (directory / "ca.crt").write_bytes((self.directory / "ca.crt").read_bytes())
        return directory
