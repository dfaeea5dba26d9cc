"""Reads and verifies a directory that node/packaging/release has written."""

import hashlib
import io
import json
import platform
import subprocess
import tarfile

MACHINE = platform.machine()
DEBIAN_ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[MACHINE]


class InvalidPackages(Exception):
    """A package is missing, has changed since it was built, or contains another binary than the others."""


def sha256(data):
    return hashlib.sha256(data).hexdigest()


def install_program(path, contents):
    """Writes an executable file. Leaves an equal one alone, because another qualification may be running it."""
    if not path.exists() or path.read_bytes() != contents:
        path.write_bytes(contents)
        path.chmod(0o755)


def read_member(archive, suffix):
    """Returns the contents of the file whose path ends with `suffix` in a tar archive, or None."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        found = (member for member in tar if member.isfile() and member.name.endswith(suffix))
        return next((tar.extractfile(member).read() for member in found), None)


def binaries_in_image(image, descriptor):
    """Yields the binary of each platform below a descriptor, or the index, of an OCI archive."""

    def blob(child):
        return read_member(image, child["digest"].replace(":", "/"))

    for manifest in descriptor.get("manifests", []):
        yield from binaries_in_image(image, json.loads(blob(manifest)))
    for layer in descriptor.get("layers", []):
        yield read_member(blob(layer), "usr/bin/quorate")


class Packages:
    """The packages of one release for this machine. Most tests run only the archive's binary, so the Debian
    package and the image must contain the same one."""

    def __init__(self, directory):
        self.directory = directory.resolve()
        self._archive = archive = self._find(f"quorate-*-{MACHINE}-linux.tar.gz")
        self.deb = self._find(f"quorate_*_{DEBIAN_ARCHITECTURE}.deb")
        self.image = self._find("quorate-*-image.tar")
        self.name = archive.name.removesuffix(".tar.gz")
        self.checksum = self._verify_checksums()
        self._contents = read_member(archive.read_bytes(), f"{self.name}/quorate")
        if self._contents is None:
            raise InvalidPackages(f"{archive} contains no binary")
        self.binary_checksum = sha256(self._contents)
        self.binary = None
        self._verify_same_binary()

    def _find(self, pattern):
        found = list(self.directory.glob(pattern))
        if len(found) != 1:
            raise InvalidPackages(f"{self.directory} must contain one {pattern}, but has {len(found)}")
        return found[0]

    def _verify_checksums(self):
        """Checks every file against SHA256SUMS, and returns the checksum of that list."""
        sums = self._find("SHA256SUMS")
        listed = {name: checksum for checksum, name in map(str.split, sums.read_text().splitlines())}
        found = {path.name: sha256(path.read_bytes()) for path in self.directory.iterdir() if path != sums}
        if differing := sorted({name for name, _ in listed.items() ^ found.items()}):
            raise InvalidPackages(f"{sums} does not match {', '.join(differing)}")
        return sha256(sums.read_bytes())

    def _verify_same_binary(self):
        files = subprocess.run(["dpkg-deb", "--fsys-tarfile", self.deb], stdout=subprocess.PIPE, check=True).stdout
        if read_member(files, "usr/bin/quorate") != self._contents:
            raise InvalidPackages(f"{self.deb} has another binary than the archive")
        image = self.image.read_bytes()
        if self._contents not in binaries_in_image(image, json.loads(read_member(image, "index.json") or "{}")):
            raise InvalidPackages(f"{self.image} has another binary than the archive")

    def unpack(self, directory):
        """Writes the binary into `directory`, sets `self.binary` to its path, and returns `self`."""
        directory.mkdir(parents=True, exist_ok=True)
        self.binary = directory / "quorate"
        install_program(self.binary, self._contents)
        return self

    def unpack_load_generator(self):
        """Writes `quorate-bench` beside the unpacked binary, with which it then starts and stops nodes."""
        contents = read_member(self._archive.read_bytes(), f"{self.name}/quorate-bench")
        if contents is None:
            raise InvalidPackages(f"{self._archive} contains no load generator")
        install_program(self.binary.with_name("quorate-bench"), contents)
