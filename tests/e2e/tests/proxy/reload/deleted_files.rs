//! A password file or `allow-file` that is gone admits nobody.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use hsm_e2e::front::replace;
use hsm_e2e::wait;

use crate::testbed::{PlainProxy, USERS};

/// Each key, and contents that admit ann at 127.0.0.1.
const LISTS: [(&str, &str); 2] = [("basic-auth", USERS), ("allow-file", "127.0.0.1")];

/// The ways in which a file can be gone.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Deleted,
    Renamed,
    DirectoryRemoved,
    DanglingLink,
    LinkLoop,
    /// Root can't read a directory either, whereas it would ignore a file's mode.
    Unreadable,
}

impl Loss {
    const ALL: [Self; 6] = [
        Self::Deleted,
        Self::Renamed,
        Self::DirectoryRemoved,
        Self::DanglingLink,
        Self::LinkLoop,
        Self::Unreadable,
    ];

    fn cause(self, file: &Path) {
        let other = file.with_extension("old");
        fs::rename(file, &other).unwrap();
        match self {
            Self::Deleted => fs::remove_file(other),
            Self::Renamed => Ok(()),
            Self::DirectoryRemoved => fs::remove_dir_all(file.parent().unwrap()),
            Self::DanglingLink => symlink("nowhere", file),
            Self::LinkLoop => symlink(file, file),
            Self::Unreadable => fs::create_dir(file),
        }
        .unwrap();
    }
}

/// A proxy whose site needs the list, beside a site that does not.
struct Guarded {
    proxy: PlainProxy,
    text: String,
    list: PathBuf,
}

impl Guarded {
    fn start(directory: &Path, (key, contents): (&str, &str)) -> Self {
        let list = directory.join("lists/list");
        create(&list, contents);
        let text = format!(
            "to = 'respond:200'\n{key} = {list:?}\n\
             [[site]]\nhost = 'other'\nplain = 'serve'\nto = 'respond:200'\n"
        );
        Self { proxy: PlainProxy::start(directory, &text), text, list }
    }

    /// Returns the status that ann gets. Her first request puts her login into the cache.
    fn status(&self) -> String {
        self.proxy.curl("/", &["-u", "ann:secret"])[..3].to_owned()
    }

    fn admin_page(&self, path: &str) -> String {
        self.proxy.curl(&format!("http://{}/{path}", self.proxy.admin), &[])
    }
}

/// Creates a file in a new directory.
fn create(file: &Path, contents: &str) {
    let directory = file.parent().unwrap();
    let _may_be_missing = fs::remove_dir_all(directory);
    fs::create_dir(directory).unwrap();
    replace(file, contents);
}

#[test]
fn a_list_that_is_gone_admits_nobody_until_it_returns() {
    for (key, contents) in LISTS {
        let directory = tempfile::tempdir().unwrap();
        let guarded = Guarded::start(directory.path(), (key, contents));
        let Guarded { proxy, list, .. } = &guarded;
        let name = list.to_str().unwrap();
        for loss in Loss::ALL {
            assert_eq!(guarded.status(), "200", "{key} before {loss:?}");
            loss.cause(list);
            let reload = proxy.command(&["reload"]);
            assert!(reload.code == Some(1) && reload.stderr.contains(name), "{reload:?}");
            assert_eq!(guarded.status(), "503", "{key} {loss:?}");
            assert!(proxy.curl("/", &["-H", "Host: other"]).starts_with("200"));
            let readiness = guarded.admin_page("readyz");
            for part in ["200 OK", "unusable-file", "critical", name] {
                assert!(readiness.contains(part), "{readiness}");
            }
            assert!(guarded.admin_page("metrics").contains("hsm_proxy_failing_sites 1\n"));

            create(list, contents);
            proxy.command(&["reload"]).success();
            assert!(!guarded.admin_page("readyz").contains(name));
        }
        assert_eq!(guarded.status(), "200");
    }
}

#[test]
fn a_deleted_list_admits_nobody_while_an_edit_is_rejected() {
    for (key, contents) in LISTS {
        let directory = tempfile::tempdir().unwrap();
        let guarded = Guarded::start(directory.path(), (key, contents));
        let Guarded { proxy, text, list } = &guarded;
        for mistake in ["basic_auth = 'DIR/users'", "deny-file = 'DIR/missing'"] {
            assert_eq!(proxy.reload(&format!("{text}{mistake}")).code, Some(1));
            assert_eq!(guarded.status(), "200");
            fs::remove_file(list).unwrap();
            assert_eq!(proxy.command(&["reload"]).code, Some(1));
            assert_eq!(guarded.status(), "503", "{key} {mistake}");

            // A new `allow-file` may be meant only for the edit.
            replace(list, contents);
            assert_eq!(proxy.command(&["reload"]).code, Some(1));
            assert_eq!(guarded.status(), if key == "allow-file" { "503" } else { "200" });
            proxy.reload(text).success();
            assert_eq!(guarded.status(), "200");
        }
    }
}

#[test]
fn the_proxy_notices_a_deletion_and_a_return_by_itself() {
    let directory = tempfile::tempdir().unwrap();
    let guarded = Guarded::start(directory.path(), LISTS[0]);
    assert_eq!(guarded.status(), "200");
    fs::remove_file(&guarded.list).unwrap();
    wait::eventually("ann is refused", || guarded.status() == "503");
    replace(&guarded.list, USERS);
    wait::eventually("ann is admitted", || guarded.status() == "200");
}
