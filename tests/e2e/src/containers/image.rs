//! Unpacks the root file systems of images.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{binary, run};

/// Builds a substitute image from local programs, their libraries, and the files in `docker/image`.
const BUILD_SUBSTITUTE: &str = r#"
cd "$1"; shipped=$2; shift 2
umask 022
mkdir -p etc usr/bin
cp "$shipped/passwd" "$shipped/group" etc
grep -v '^#' "$shipped/directories" | while read -r path mode uid gid; do
    install -d -m "$mode" -o "$uid" -g "$gid" "$path"
done
for program; do
    install "$program" usr/bin
    for library in $(ldd "$program" | grep -o '/[^ ]*'); do install -D "$library" ".$library"; done
done"#;

/// Returns the root of an image, which is unpacked below `directory` on first use.
///
/// `cargo xtask images --check` passes its images in `HSM_E2E_IMAGES`. Otherwise a substitute is
/// built from the workspace's programs, because building packages is too slow for every test run.
/// The etcd image is always a substitute with the local etcd.
///
/// # Panics
///
/// If `cargo xtask images` builds no image of this name.
pub fn unpack(reference: &str, directory: &Path) -> PathBuf {
    let (repository, tag) = reference.rsplit_once(':').expect("an image with a tag");
    let name = repository.rsplit('/').next().unwrap_or(repository);
    let bundle = directory.join(format!("image-{name}"));
    let root = bundle.join("rootfs");
    if root.exists() {
        return root;
    }
    if name == "etcd" {
        build_substitute(&root, &[crate::tool::require("etcd")]);
        return root;
    }
    assert_eq!(tag, env!("CARGO_PKG_VERSION"), "{reference} has a different version");
    match std::env::var_os("HSM_E2E_IMAGES") {
        Some(layouts) => {
            let mut umoci = Command::new("sh");
            umoci.current_dir(layouts).args(["-c", r#"umoci unpack --image "$0" "$1""#]);
            run(umoci.arg(format!("{name}:{tag}")).arg(&bundle)).success();
        }
        None if name == "hsm-engine" => build_substitute(&root, &[binary(name), binary("hsm")]),
        None => build_substitute(&root, &[binary(name)]),
    }
    root
}

fn build_substitute(root: &Path, programs: &[PathBuf]) {
    fs::create_dir_all(root).expect("a writable directory");
    let shipped = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docker/image");
    run(Command::new("sh")
        .args(["-euc", BUILD_SUBSTITUTE, "sh"])
        .arg(root)
        .arg(shipped)
        .args(programs))
    .success();
}
