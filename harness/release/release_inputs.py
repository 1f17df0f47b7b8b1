"""What all files of a release are made from: the program, its libraries, and facts of the checkout."""
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

from harness import ROOT
from harness.release.file_tree import Tree, compress

PACKAGING = ROOT / "packaging"
# The names that GNU's tools, Rust and qemu have for Debian's architectures.
PROCESSORS = {"amd64": "x86_64", "arm64": "aarch64"}


def output(*command: str | Path, cwd: Path = ROOT) -> str:
    """What a command prints. Its failure ends the release."""
    # The program reads these, and its help may show them.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "AWS_"))}
    done = subprocess.run(command, cwd=cwd, env=environment | {"LC_ALL": "C"}, stdin=subprocess.DEVNULL,
                          capture_output=True, encoding="utf-8", check=False)
    if done.returncode != 0:
        sys.exit(f"error: {' '.join(map(str, command))} failed:\n{done.stderr}")
    return done.stdout


class Inputs:
    def __init__(self, program: Path, architecture: str) -> None:
        package = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
        self.version: str = package["version"]
        self.time = int(os.environ["SOURCE_DATE_EPOCH"])
        self.architecture, self.processor = architecture, PROCESSORS[architecture]
        is_native = architecture == output("dpkg", "--print-architecture").strip()
        self.emulator = [] if is_native else [f"qemu-{self.processor}"]
        versions = self.run(program, "--version")
        if f"Daymark Version: {self.version}" not in versions.splitlines():
            sys.exit(f"error: {program} is not Daymark {self.version}, the version of this checkout")
        self.etcd_version: str = re.findall(r"^etcd Version: (\S+)", versions, re.MULTILINE)[0]
        # kubeadm reads an image's tag as a semantic version, and never goes back to a lower one. This one is above
        # Kubernetes' own 3.7.5-0, because words sort after numbers, and it rises with each release of Daymark.
        self.etcd_tag = f"{self.etcd_version}-daymark.{self.version}"
        self.program_path = program
        self.program = program.read_bytes()
        self.loader = Path(re.findall(r"program interpreter: (\S+)\]", output("readelf", "--segments", program))[0])
        # As ldd does, which knows only this machine's loader. Debian's libraries are shipped, not those of another compiler.
        loaded = self.run(self.loader, "--library-path", f"/lib/{self.processor}-linux-gnu", "--list", program)
        self.libraries = [Path(path) for path in re.findall(r"^\s+[^/\s]+ => (/\S+)", loaded, re.MULTILINE)]

    def run(self, *command: str | Path) -> str:
        """What a program of the release's architecture prints."""
        return output(*self.emulator, *command)

    def tool(self, name: str) -> str:
        """One of binutils, for the release's architecture."""
        return f"{self.processor}-linux-gnu-{name}"

    def requirements(self) -> str:
        """The oldest system libraries that the program runs with. With the prebuilt RocksDB, it needs no libstdc++."""
        headers = output(self.tool("objdump"), "-p", self.program_path)
        needed = []
        for family, name in [("GLIBC", "glibc "), ("GLIBCXX", "a libstdc++ with GLIBCXX_")]:
            if versions := re.findall(rf"\b{family}_([0-9.]+)", headers):
                needed.append(name + max(versions, key=lambda version: [int(part) for part in version.split(".")]))
        return " and ".join(needed)

    def add_shared_files(self, tree: Tree, share: str, zsh_directory: str) -> None:
        """Adds completion, manual page, documents and the files for monitoring below the directory `share`."""
        for shell, path in [("bash", "bash-completion/completions/daymark"), ("zsh", f"zsh/{zsh_directory}/_daymark"),
                            ("fish", "fish/vendor_completions.d/daymark.fish")]:
            tree.add(f"{share}/{path}", self.run(self.program_path, "completion", shell))
        tree.add(f"{share}/man/man1/daymark.1.gz", compress(self.run(self.program_path, "man"), 9))
        tree.add(f"{share}/doc/daymark/README.md", (ROOT / "README.md").read_bytes())
        tree.add(f"{share}/doc/daymark/changelog.gz", compress((ROOT / "CHANGELOG.md").read_bytes(), 9))
        tree.add_directory(f"{share}/doc/daymark/docs", ROOT / "docs")
        # The manual leaves details to the READMEs beside the code.
        for page in [*ROOT.glob("docs/guides/*.md"), *ROOT.glob("docs/reference/*.md")]:
            for path in re.findall(r"]\(\.\./\.\./([\w/-]+/README\.md)", page.read_text()):
                tree.add(f"{share}/doc/daymark/{path}", (ROOT / path).read_bytes())
        tree.add_directory(f"{share}/daymark/monitoring", ROOT / "monitoring")
