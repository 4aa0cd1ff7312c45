//! The layers that images share, from packages of the distribution.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempPath;

use super::layer::Layer;
use super::package::Packages;
use crate::error::Error;
use crate::process::run;

/// Programs that are linked for an older glibc name its former parts, too.
const GLIBC: &str =
    "libc.so.6 libm.so.6 libresolv.so.2 libdl.so.2 libpthread.so.0 librt.so.1 libutil.so.1";

/// What the chart, `kubectl cp` and an administrator need of BusyBox.
const COMMANDS: &str = "sh base64 cat chmod cp df dirname env grep head id kill ls mkdir mktemp mv \
                        ps rm sed sleep sync tail tar test touch";

/// Replaces `folder` by one with the current packages.
pub(super) fn download(folder: &Path, architecture: &str) -> Result<PathBuf, Error> {
    if folder.exists() {
        fs::remove_dir_all(folder).map_err(Error::file(folder))?;
    }
    fs::create_dir_all(folder).map_err(Error::file(folder))?;
    let mut apt = Command::new("apt-get");
    apt.current_dir(folder).args(["download", "-qq", "ca-certificates"]);
    let packages = ["base-files", "libc6", "libgcc-s1", "busybox"];
    apt.args(packages.map(|package| format!("{package}:{architecture}")));
    run(apt, "apt-get download, which may need `apt-get update` first,")?;
    Ok(folder.to_owned())
}

/// The C library, trust anchors, users and directories.
pub(super) fn system(packages: &Packages, architecture: &str) -> Result<TempPath, Error> {
    let (libraries, loader_folder, loader) = match architecture {
        "arm64" => ("usr/lib/aarch64-linux-gnu", "usr/lib", "ld-linux-aarch64.so.1"),
        _ => ("usr/lib/x86_64-linux-gnu", "lib64", "ld-linux-x86-64.so.2"),
    };
    let layer = Layer::new()?;
    let glibc = GLIBC.split(' ').chain([loader]).map(|name| format!("{libraries}/{name}"));
    layer.take(&packages.unpack("libc6")?, &glibc.collect::<Vec<_>>())?;
    layer.take(&packages.unpack("libgcc-s1")?, &[format!("{libraries}/libgcc_s.so.1")])?;
    layer.link(&format!("{loader_folder}/{loader}"), &format!("/{libraries}/{loader}"))?;
    layer.link("lib", "usr/lib")?;
    layer.link("bin", "usr/bin")?;
    let licences = ["Apache-2.0", "GPL-2", "GPL-3", "LGPL-2.1"];
    let mut files = licences.map(|name| format!("usr/share/common-licenses/{name}")).to_vec();
    files.extend(["usr/lib/os-release", "etc/debian_version"].map(str::to_owned));
    layer.take(&packages.unpack("base-files")?, &files)?;
    layer.link("etc/os-release", "../usr/lib/os-release")?;
    let anchors = packages.unpack("ca-certificates")?;
    layer.take(&anchors, &[])?;
    let bundle = concatenate(&anchors.find("usr/share/ca-certificates/mozilla")?)?;
    layer.write("etc/ssl/certs/ca-certificates.crt", &bundle)?;
    layer.write("etc/nsswitch.conf", "hosts: files dns\n")?;
    layer.write("etc/passwd", include_str!("../../../docker/image/passwd"))?;
    layer.write("etc/group", include_str!("../../../docker/image/group"))?;
    layer.pack(include_str!("../../../docker/image/directories"))
}

/// BusyBox.
pub(super) fn shell(packages: &Packages) -> Result<TempPath, Error> {
    let layer = Layer::new()?;
    layer.take(&packages.unpack("busybox")?, &["usr/bin/busybox".to_owned()])?;
    for command in COMMANDS.split_whitespace() {
        layer.link(&format!("usr/bin/{command}"), "busybox")?;
    }
    layer.pack("")
}

/// The files of a folder, in the order of their names.
fn concatenate(folder: &Path) -> std::io::Result<String> {
    let files = fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files = files.collect::<Result<Vec<_>, _>>()?;
    files.sort();
    files.iter().map(|file| Ok(format!("{}\n", fs::read_to_string(file)?.trim_end()))).collect()
}
