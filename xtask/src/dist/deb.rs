//! Builds a .deb with dpkg-deb.

use std::path::Path;
use std::process::{Command, Stdio};

use super::elf::LibraryRequirements;
use super::package::{MAINTAINER, Package};
use super::revision::Revision;
use super::tree::Contents;
use super::{Format, files};
use crate::error::Error;
use crate::process::{output_of, run};

/// The maintainer scripts: name, source file, and the condition under which each runs.
const SCRIPTS: [(&str, &str, &str); 3] = [
    ("postinst", "after-install.sh", r#"[ "$1" = configure ]"#),
    ("prerm", "before-removal.sh", r#"[ "$1" = remove ]"#),
    ("postrm", "after-removal.sh", r#"[ "$1" = remove ]"#),
];

pub(super) fn build(contents: &Contents, package: &Package, out: &Path) -> Result<(), Error> {
    let revision = contents.revision;
    let scratch = revision.scratch()?;
    let root = scratch.path().join("root");
    contents.lay_out(package, Format::Deb, &root)?;
    write_changelog(revision, package.name, &root)?;

    let installed = files::list_recursively(&root)?;
    let mut kibibytes = 0;
    for file in &installed {
        kibibytes += root.join(file).metadata()?.len().div_ceil(1024);
    }
    let write =
        |name, text: String, mode| files::write(&root.join("DEBIAN").join(name), text, mode);
    write("control", control(contents, package, kibibytes)?, 0o644)?;
    let (conffiles, other_files): (Vec<_>, Vec<_>) =
        installed.iter().partition(|file| file.starts_with("etc"));
    let mut md5sum = Command::new("md5sum");
    md5sum.current_dir(&root).args(other_files);
    write("md5sums", output_of(md5sum)?, 0o644)?;
    if !conffiles.is_empty() {
        let lines = conffiles.iter().map(|file| format!("/{}\n", file.display()));
        write("conffiles", lines.collect(), 0o644)?;
    }
    if !package.units.is_empty() {
        for (name, file, condition) in SCRIPTS {
            let script = package.script(revision, file, condition)?;
            write(name, format!("#!/bin/sh\n{script}"), 0o755)?;
        }
    }
    // Debian 11 can't read zstd, and xz takes longer to unpack than it saves in download time.
    let mut dpkg = revision.command("dpkg-deb");
    dpkg.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]).arg(&root).stdout(Stdio::null());
    dpkg.arg(out.join(contents.file_name(package.name, "deb")));
    run(dpkg, "dpkg-deb")
}

fn control(contents: &Contents, package: &Package, kibibytes: u64) -> Result<String, Error> {
    let needs =
        LibraryRequirements::read(package.binaries().map(|name| contents.programs.join(name)))?;
    let mut depends = format!("libc6 (>= 2.{})", needs.glibc);
    if needs.libgcc {
        depends += ", libgcc-s1";
    }
    if !package.units.is_empty() {
        depends += ", passwd | systemd";
    }
    let description = format!("{}\n{}", package.summary, package.description);
    let suggests: Vec<_> = package.suggests.iter().map(|(name, _)| *name).collect();
    let fields = [
        ("Package", package.name),
        ("Version", &contents.revision.version),
        ("Architecture", contents.architecture.debian()),
        ("Maintainer", MAINTAINER),
        ("Installed-Size", &kibibytes.to_string()),
        ("Depends", &depends),
        ("Recommends", &package.recommends.join(", ")),
        ("Suggests", &suggests.join(" | ")),
        ("Section", if package.name.starts_with("lib") { "libs" } else { "net" }),
        ("Priority", "optional"),
        ("Description", &description.replace('\n', "\n ")),
    ];
    let non_empty = fields.iter().filter(|(_, value)| !value.is_empty());
    Ok(non_empty.map(|(field, value)| format!("{field}: {value}\n")).collect())
}

fn write_changelog(revision: &Revision, name: &str, root: &Path) -> Result<(), Error> {
    let Revision { version, commit, .. } = revision;
    let date = revision.date("--rfc-email")?;
    let text = format!(
        "{name} ({version}) stable; urgency=medium\n\n  * Built from commit {commit}.\n    \
         The changes are in CHANGELOG.md, in the package hsm-tools.\n\n -- {MAINTAINER}  {date}\n"
    );
    let path = root.join(format!("usr/share/doc/{name}/changelog"));
    files::write(&path, text, 0o644)?;
    files::compress(&path)
}
