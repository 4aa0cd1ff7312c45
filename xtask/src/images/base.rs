//! The layers that images share, from packages of the distribution.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempPath;

use super::layer::Layer;
use super::package::Packages;
use crate::error::Error;
use crate::process::run;

/// Programs linked against an older glibc also need the libraries that are now part of libc.
const GLIBC: &str =
    "libc.so.6 libm.so.6 libresolv.so.2 libdl.so.2 libpthread.so.0 librt.so.1 libutil.so.1";

/// The BusyBox commands that the chart, `kubectl cp` and an administrator need.
const COMMANDS: &str = "sh base64 cat chmod cp df dirname env grep head id kill ls mkdir mktemp mv \
                        ps rm sed sleep sync tail tar test touch";

/// Downloads the current packages into `directory`, which is emptied first.
pub(super) fn download(directory: &Path, architecture: &str) -> Result<PathBuf, Error> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(Error::file(directory))?;
    }
    fs::create_dir_all(directory).map_err(Error::file(directory))?;
    let mut apt = Command::new("apt-get");
    apt.current_dir(directory).args(["download", "-qq", "ca-certificates"]);
    let packages = ["base-files", "libc6", "libgcc-s1", "busybox"];
    apt.args(packages.map(|package| format!("{package}:{architecture}")));
    run(apt, "apt-get download, which may need `apt-get update` first,")?;
    Ok(directory.to_owned())
}

/// Builds the layer with the C library, trust anchors, users and directories.
pub(super) fn system(packages: &Packages, architecture: &str) -> Result<TempPath, Error> {
    let (libraries, loader_folder, loader) = match architecture {
        "arm64" => ("usr/lib/aarch64-linux-gnu", "usr/lib", "ld-linux-aarch64.so.1"),
        _ => ("usr/lib/x86_64-linux-gnu", "lib64", "ld-linux-x86-64.so.2"),
    };
    let layer = Layer::new()?;
    let glibc = GLIBC.split(' ').chain([loader]).map(|name| format!("{libraries}/{name}"));
    layer.copy_from(&packages.unpack("libc6")?, &glibc.collect::<Vec<_>>())?;
    layer.copy_from(&packages.unpack("libgcc-s1")?, &[format!("{libraries}/libgcc_s.so.1")])?;
    layer.link(&format!("{loader_folder}/{loader}"), &format!("/{libraries}/{loader}"))?;
    layer.link("lib", "usr/lib")?;
    layer.link("bin", "usr/bin")?;
    let licences = ["Apache-2.0", "GPL-2", "GPL-3", "LGPL-2.1"];
    let mut files = licences.map(|name| format!("usr/share/common-licenses/{name}")).to_vec();
    files.extend(["usr/lib/os-release", "etc/debian_version"].map(str::to_owned));
    layer.copy_from(&packages.unpack("base-files")?, &files)?;
    layer.link("etc/os-release", "../usr/lib/os-release")?;
    let anchors = packages.unpack("ca-certificates")?;
    layer.copy_from(&anchors, &[])?;
    let bundle = concatenate(&anchors.find("usr/share/ca-certificates/mozilla")?)?;
    layer.write("etc/ssl/certs/ca-certificates.crt", &bundle)?;
    layer.write("etc/nsswitch.conf", "hosts: files dns\n")?;
    layer.write("etc/passwd", include_str!("../../../docker/image/passwd"))?;
    layer.write("etc/group", include_str!("../../../docker/image/group"))?;
    layer.pack(include_str!("../../../docker/image/directories"))
}

/// Builds the BusyBox layer.
pub(super) fn shell(packages: &Packages) -> Result<TempPath, Error> {
    let layer = Layer::new()?;
    layer.copy_from(&packages.unpack("busybox")?, &["usr/bin/busybox".to_owned()])?;
    for command in COMMANDS.split_whitespace() {
        layer.link(&format!("usr/bin/{command}"), "busybox")?;
    }
    layer.pack("")
}

/// Concatenates the files of a directory, sorted by name.
fn concatenate(directory: &Path) -> std::io::Result<String> {
    let files = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files = files.collect::<Result<Vec<_>, _>>()?;
    files.sort();
    files.iter().map(|file| Ok(format!("{}\n", fs::read_to_string(file)?.trim_end()))).collect()
}
