//! Tests of the path ownership checks.

use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use tempfile::TempDir;

use super::*;

const OTHER: u32 = 54_321;

/// Returns a directory with the file `dir/file`, its path without links, and its owner.
fn fixture() -> (TempDir, PathBuf, Owners) {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    let root = directory.path().canonicalize().unwrap();
    fs::create_dir(root.join("dir")).unwrap();
    fs::write(root.join("dir/file"), "content").unwrap();
    for (name, mode) in [("", 0o755), ("dir", 0o755), ("dir/file", 0o600)] {
        chmod(&root.join(name), mode);
    }
    let operator = rustix::process::geteuid().as_raw();
    (directory, root, Owners { operator, operator_group: None, service: None })
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[track_caller]
fn assert_refused<T>(outcome: Result<T, CliError>, expected: &str) {
    let message = outcome.err().expect("a refusal").text();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn trusted_links_are_resolved() {
    let (_directory, root, owners) = fixture();
    symlink("../dir/./file", root.join("dir/relative")).unwrap();
    symlink(root.join("dir"), root.join("absolute")).unwrap();
    symlink("loop", root.join("loop")).unwrap();
    let check = |name| owners.check(&root.join(name), Kind::Secret);
    assert_eq!(check("absolute/relative").unwrap(), Some(root.join("dir/file")));
    assert_eq!(check("absolute/missing/file").unwrap(), None);
    assert_refused(check("loop"), "symbolic links");
}

#[test]
fn modes_are_checked_along_the_path() {
    let (_directory, root, owners) = fixture();
    let [dir, file, link] = ["dir", "dir/file", "link"].map(|name| root.join(name));
    symlink(&file, &link).unwrap();
    chmod(&file, 0o644);
    owners.check(&link, Kind::File).unwrap();
    assert_refused(owners.check(&link, Kind::Secret), "open to other users (mode 0644)");
    chmod(&file, 0o664);
    assert_refused(owners.check(&link, Kind::File), "file is writable by other users");
    let operator_group = Some(file.metadata().unwrap().gid());
    Owners { operator_group, ..owners }.check(&link, Kind::File).unwrap();

    chmod(&file, 0o600);
    chmod(&dir, 0o777);
    for path in [&link, &dir.join("missing")] {
        assert_refused(owners.check(path, Kind::File), "dir is writable by other users");
    }
    chmod(&dir, 0o1777);
    owners.check(&link, Kind::Secret).unwrap();
    assert_refused(owners.check(&dir, Kind::Directory), "writable by other users");
    fs::hard_link(&file, dir.join("second")).unwrap();
    assert_refused(owners.check(&link, Kind::File), "hard link");
}

#[test]
fn special_files_and_links_are_not_opened() {
    let (_directory, root, owners) = fixture();
    let [fifo, soft, hard] = ["fifo", "soft", "hard"].map(|name| root.join(name));
    rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, Mode::RUSR | Mode::WUSR).unwrap();
    symlink("dir/file", &soft).unwrap();
    fs::hard_link(root.join("dir/file"), &hard).unwrap();
    assert_refused(owners.check(&fifo, Kind::File), "not a regular file");
    assert_refused(owners.check(&hard, Kind::Directory), "not a directory");
    assert_refused(owners.open_append(&fifo, 0o600), "not a regular file");
    assert_refused(owners.open_append(&soft, 0o600), "is a symbolic or hard link");
    assert_refused(owners.open_append(&hard, 0o600), "is a symbolic or hard link");
    owners.open_append(&root.join("new"), 0o600).unwrap();
}

#[test]
#[ignore = "needs root"]
fn owners_are_checked_along_the_path() {
    let (_directory, root, owners) = fixture();
    let link = root.join("link");
    symlink("dir/file", &link).unwrap();
    for (name, service_may_own) in [("link", false), ("dir", true), ("dir/file", true)] {
        lchown(root.join(name), Some(OTHER), None).unwrap();
        assert_refused(owners.check(&link, Kind::File), "belongs to uid 54321");
        Owners { operator: OTHER, ..owners }.check(&link, Kind::File).unwrap();
        let as_service = owners.with_service(OTHER).check(&link, Kind::File);
        assert_eq!(as_service.is_ok(), service_may_own, "{name}");
        lchown(root.join(name), Some(0), None).unwrap();
    }
    owners.chown_from_root(&link, Kind::Secret, (OTHER, OTHER)).unwrap();
    let uids = [link.symlink_metadata(), link.metadata()].map(|metadata| metadata.unwrap().uid());
    assert_eq!(uids, [0, OTHER]);
    assert_refused(owners.open_append(&root.join("dir/file"), 0o600), "belongs to uid 54321");
}
