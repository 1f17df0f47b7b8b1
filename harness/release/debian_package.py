"""The Debian package. Its scripts and its description are in packaging/debian."""
import email.utils
import hashlib
import tempfile
from pathlib import Path

from harness.release.file_tree import Tree, compress
from harness.release.release_inputs import PACKAGING, Inputs, output

# Debian demands an address. The project has none, and nobody can own one that ends in .invalid.
MAINTAINER = "Daymark maintainers <maintainers@daymark.invalid>"


def needed_libraries(inputs: Inputs) -> str:
    """The packages that the program needs, with their oldest versions that will do."""
    with tempfile.TemporaryDirectory() as work:
        # dpkg-shlibdeps runs only in a source package.
        Path(work, "debian").mkdir()
        Path(work, "debian/control").write_text("Source: daymark\n\nPackage: daymark\nArchitecture: any\n")
        command = ["dpkg-architecture", f"--host-arch={inputs.architecture}", "-c", "dpkg-shlibdeps", "-O",
                   f"-l/lib/{inputs.processor}-linux-gnu"]
        return output(*command, inputs.program_path, cwd=Path(work)).strip().removeprefix("shlibs:Depends=")


def installed_files(inputs: Inputs, version: str, licences: str) -> Tree:
    tree = Tree()
    tree.add("usr/bin/daymark", inputs.program, 0o755)
    inputs.add_shared_files(tree, "usr/share", "vendor-completions")
    for path, source, mode in [
        ("lib/systemd/system/daymark.service", "systemd/daymark.service", 0o644),
        ("lib/systemd/system/daymark-backup.service", "systemd/daymark-backup.service", 0o644),
        ("etc/daymark/daymark.env", "systemd/daymark.env", 0o644),
        ("etc/daymark/backup.env", "systemd/backup.env", 0o600),
        ("etc/needrestart/conf.d/daymark.conf", "debian/needrestart.conf", 0o644),
        ("usr/share/lintian/overrides/daymark", "debian/lintian-overrides", 0o644),
        ("usr/share/doc/daymark/copyright", "debian/copyright", 0o644),
    ]:
        tree.add(path, (PACKAGING / source).read_bytes(), mode)
    tree.add("usr/share/doc/daymark/licenses.txt.gz", compress(licences, 9))
    date = email.utils.formatdate(inputs.time, usegmt=True).replace("GMT", "+0000")
    changes = f"daymark ({version}) stable; urgency=medium\n\n  * See changelog.gz.\n\n -- {MAINTAINER}  {date}\n"
    tree.add("usr/share/doc/daymark/changelog.Debian.gz", compress(changes, 9))
    return tree


def make(inputs: Inputs, licences: str) -> tuple[str, bytes]:
    # For dpkg, 1.0.0~rc.1 comes before 1.0.0.
    version = inputs.version.replace("-", "~") + "-1"
    data, control = installed_files(inputs, version, licences), Tree()
    control.add("control", (PACKAGING / "debian/control").read_text().format(
        version=version, architecture=inputs.architecture, maintainer=MAINTAINER,
        size_kib=sum(len(entry.content or b"") // 1024 + 1 for entry in data.entries.values()),
        libraries=needed_libraries(inputs)))
    control.add("conffiles", "".join(f"/{path}\n" for path, _ in data.files() if path.startswith("etc/")))
    control.add("md5sums", "".join(f"{hashlib.md5(content, usedforsecurity=False).hexdigest()}  {path}\n"
                                   for path, content in data.files() if not path.startswith("etc/")))
    for script in ["postinst", "prerm", "postrm"]:
        control.add(script, (PACKAGING / "debian" / script).read_bytes(), 0o755)

    # A package is an ar archive of these three files, see deb(5).
    package = b"!<arch>\n"
    for name, content in [("debian-binary", b"2.0\n"), ("control.tar.gz", compress(control.tar(inputs.time, "."))),
                          ("data.tar.gz", compress(data.tar(inputs.time, ".")))]:
        header = f"{name:<16}{inputs.time:<12}{0:<6}{0:<6}{100644:<8}{len(content):<10}`\n"
        package += header.encode() + content + b"\n" * (len(content) % 2)
    return f"daymark_{version}_{inputs.architecture}.deb", package
