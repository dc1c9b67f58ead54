"""A cluster's CA and certificates of all kinds, made with openssl."""

from pathlib import Path

from harness.processes import run

NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


class Authority:
    """A CA in a folder: `ca.crt` and `ca.key`, as `litefs-py` writes them."""

    def __init__(self, folder: Path):
        self.folder = folder

    @classmethod
    def new(cls, folder: Path, name: str) -> "Authority":
        """`name` has to be CLUSTER.litefs.internal if a cluster is to accept the CA as its own."""
        folder.mkdir(parents=True)
        run(
            "openssl", "req", "-x509", *NEW_KEY, "-keyout", folder / "ca.key",
            "-out", folder / "ca.crt", "-days", "10", "-subj", f"/CN={name}",
            "-addext", f"subjectAltName=DNS:{name}",
            "-addext", "basicConstraints=critical,CA:TRUE",
            "-addext", "keyUsage=critical,keyCertSign,cRLSign",
        )  # fmt: skip
        return cls(folder)

    def issue(self, folder: Path, name: str, days: int = 10) -> Path:
        """Writes `ca.crt`, `node.crt` and `node.key` for this DNS name into a directory. A negative `days` makes an
        expired certificate."""
        folder.mkdir(parents=True, exist_ok=True)
        request, extensions, key = folder / "request", folder / "extensions", folder / "node.key"
        run("openssl", "req", *NEW_KEY, "-keyout", key, "-out", request, "-subj", f"/CN={name}")
        key.chmod(0o600)
        extensions.write_text(
            f"subjectAltName=DNS:{name}\nextendedKeyUsage=serverAuth,clientAuth\n"
            "basicConstraints=critical,CA:FALSE\n"
        )
        run(
            "openssl", "x509", "-req", "-in", request, "-CA", self.folder / "ca.crt",
            "-CAkey", self.folder / "ca.key", "-CAcreateserial", "-CAserial", folder / "serial",
            "-extfile", extensions, "-out", folder / "node.crt", "-days", days,
        )  # fmt: skip
        (folder / "ca.crt").write_bytes((self.folder / "ca.crt").read_bytes())
        return folder
