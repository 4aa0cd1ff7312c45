//! Builds an .rpm with rpmbuild.

use std::path::Path;
use std::process::Stdio;

use super::package::{MAINTAINER, Package};
use super::revision::Revision;
use super::tree::Contents;
use super::{Format, files};
use crate::error::Error;
use crate::process::run;

/// The scriptlets: name, source file, and the condition under which each runs. `$1` counts the
/// versions that stay installed.
const SCRIPTS: [(&str, &str, &str); 3] = [
    ("post", "after-install.sh", r#"[ "$1" -ge 1 ]"#),
    ("preun", "before-removal.sh", r#"[ "$1" = 0 ]"#),
    ("postun", "after-removal.sh", r#"[ "$1" = 0 ]"#),
];

/// Macros that keep rpmbuild from modifying the files and from recording the build host.
const MACROS: [&str; 8] = [
    "__os_install_post %{nil}",
    "debug_package %{nil}",
    "_build_id_links none",
    "_buildhost reproducible",
    "use_source_date_epoch_as_buildtime 1",
    "clamp_mtime_to_source_date_epoch 1",
    "_binary_payload w6.gzdio",
    "_rpmfilename package.rpm",
];

pub(super) fn build(contents: &Contents, package: &Package, out: &Path) -> Result<(), Error> {
    // Not below the checkout: rpmbuild fails on paths with spaces.
    let scratch = tempfile::tempdir()?;
    let top = scratch.path();
    let root = top.join("SOURCES");
    contents.lay_out(package, Format::Rpm, &root)?;
    files::write(&top.join("package.spec"), spec(contents.revision, package, &root)?, 0o644)?;
    let mut rpmbuild = contents.revision.command("rpmbuild");
    // Override HOME, so that the user's own macros are not loaded.
    rpmbuild.current_dir(top).env("HOME", top).stdout(Stdio::null());
    rpmbuild.args(["-bb", "--quiet", "--nodeps", "package.spec"]);
    rpmbuild.arg(format!("--target={}-linux", contents.architecture.gnu()));
    rpmbuild.arg("--define").arg(format!("_topdir {}", top.display()));
    rpmbuild.args(MACROS.iter().flat_map(|definition| ["--define", definition]));
    run(rpmbuild, "rpmbuild")?;
    let name = contents.file_name(package.name, "rpm");
    files::copy(&top.join("RPMS/package.rpm"), &out.join(name), 0o644)
}

fn spec(revision: &Revision, package: &Package, root: &Path) -> Result<String, Error> {
    let Package { name, summary, description, .. } = package;
    // The release is the commit time, because dnf does not replace a package by one with the same
    // version and release.
    let Revision { version, commit, epoch: release, .. } = revision;
    let maintainer = escape(MAINTAINER);
    let mut lines = vec![
        format!("Name: {name}\nVersion: {version}\nRelease: {release}\nSummary: {summary}"),
        format!("License: {}\nPackager: {maintainer}", env!("CARGO_PKG_LICENSE")),
        "Group: Productivity/Security".to_owned(),
    ];
    lines.extend(package.recommends.iter().map(|other| format!("Recommends: {other}")));
    lines.extend(package.suggests.iter().map(|(_, file)| format!("Suggests: {file}()(64bit)")));
    let mut scripts = Vec::new();
    if !package.units.is_empty() {
        lines.push("Requires(post): coreutils, /usr/sbin/useradd".to_owned());
        for (section, file, condition) in SCRIPTS {
            let script = escape(&package.script(revision, file, condition)?);
            scripts.push(format!("%{section}\n{script}"));
        }
    }
    lines.push(format!("%description\n{description}"));
    lines.push("%install\ncp -a %{_sourcedir}/. %{buildroot}".to_owned());
    lines.extend(scripts);
    lines.push(format!("%files\n%defattr(-,root,root)\n/usr/share/doc/{name}"));
    lines.extend(package.configuration.iter().map(|directory| format!("%dir /etc/{directory}")));
    for file in
        files::list_recursively(root)?.iter().filter(|file| !file.starts_with("usr/share/doc"))
    {
        let kind = if file.starts_with("etc") { "%config(noreplace) " } else { "" };
        lines.push(format!("{kind}/{}", file.display()));
    }
    let day = revision.date("+%a %b %d %Y")?;
    lines.push(format!("%changelog\n* {day} {maintainer} - {version}-{release}"));
    lines.push(format!("- Built from commit {commit}.\n"));
    Ok(lines.join("\n"))
}

/// Escapes rpm macros in a text.
fn escape(text: &str) -> String {
    text.replace('%', "%%")
}
