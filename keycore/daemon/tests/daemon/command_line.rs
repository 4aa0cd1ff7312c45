//! Checks of the configuration and the environment before the engine starts.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use keycore_wire::InitializeCluster;

use crate::fixture::{Daemon, Site};

#[test]
fn check_accepts_a_good_configuration_and_opens_nothing() {
    let site = Site::new("replicas = 3");
    let (status, _) = site.run_to_end("check");
    assert_eq!(status.code(), Some(0));
    assert!(!site.path("state").exists() && !site.path("run").exists());
}

/// A line of the configuration, the advice expected in the error message, and a function that sets
/// up the obstacle.
type Obstacle = (&'static str, &'static str, fn(&Site));

const OBSTACLES: &[Obstacle] = &[
    ("", "chmod 0700", |site| make(&site.path("state"), 0o755)),
    ("", "chmod 0700", |site| make(&site.path("run"), 0o755)),
    ("", "chmod 0700", |site| make(&site.path("backups"), 0o755)),
    ("", "can't read the unseal secret", |site| fs::remove_file(site.path("unseal")).unwrap()),
    ("", "chmod 0600", |site| chmod(&site.path("unseal"), 0o644)),
    ("", "it must have 16 to", |site| site.write_unseal("too short")),
    ("", "is not a keycore store", |site| {
        make(&site.path("state"), 0o700);
        fs::write(site.path("state/store.db"), "not a database".repeat(100)).unwrap();
        chmod(&site.path("state/store.db"), 0o600);
    }),
    // An address reserved for documentation (RFC 5737), which no machine has.
    ("listen-tcp = ['192.0.2.1:2223']", "see listen-tcp", |_| {}),
];

fn make(directory: &Path, mode: u32) {
    fs::create_dir(directory).unwrap();
    chmod(directory, mode);
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn check_finds_what_keeps_the_engine_from_starting() {
    for (config, advice, obstruct) in OBSTACLES {
        let site = Site::new(&format!("replicas = 1\n{config}"));
        let backups = format!(
            "[backup]\ndirectory = {:?}\nrecipients = \
             ['age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj']\n",
            site.path("backups")
        );
        let text = fs::read_to_string(site.config()).unwrap() + &backups;
        fs::write(site.config(), text).unwrap();
        obstruct(&site);
        for command in ["check", "run"] {
            fs::write(site.path("log"), "").unwrap();
            let (status, said) = site.run_to_end(command);
            assert_eq!(status.code(), Some(70), "{command} with {advice}: {said}");
            assert!(said.contains(advice), "{command}: {said}");
        }
    }
}

#[test]
fn all_that_is_wrong_is_told_at_once() {
    let site = Site::new("");
    make(&site.path("state"), 0o755);
    site.write_unseal("too short");
    let (_, said) = site.run_to_end("check");
    assert!(said.contains("chmod 0700") && said.contains("it must have 16 to"), "{said}");
}

#[test]
fn a_log_that_is_off_does_not_hide_why_there_is_no_engine() {
    let site = Site::new("log = 'off'");
    make(&site.path("state"), 0o755);
    let (status, said) = site.run_to_end("run");
    assert_eq!(status.code(), Some(70));
    assert!(said.contains("chmod 0700"), "{said}");
}

#[test]
fn a_second_supervisor_names_the_first() {
    let daemon = Daemon::start("replicas = 1");
    let (status, said) = daemon.site().run_to_end("run");
    assert_eq!(status.code(), Some(70), "{said}");
    assert!(
        said.contains(&format!("supervisor is already running (process {})", daemon.pid())),
        "{said}"
    );
}

#[test]
fn an_unknown_key_ends_every_command_with_64_and_a_suggestion_before_anything_is_opened() {
    for command in ["check", "run"] {
        let site = Site::new("replica = 2");
        let (status, said) = site.run_to_end(command);
        assert_eq!(status.code(), Some(64), "{said}");
        let at = format!(
            "{}: line 5: unknown key `replica`; did you mean `replicas`?",
            site.config().display()
        );
        assert!(said.contains(&at), "{said}");
        assert!(!site.path("state").exists() && !site.path("run").exists());
    }
}

#[test]
fn a_configuration_that_is_not_there_ends_with_64() {
    let site = Site::new("");
    fs::remove_file(site.config()).unwrap();
    assert_eq!(site.run_to_end("check").0.code(), Some(64));
}

#[test]
fn a_missing_unseal_secret_ends_with_70_and_says_so() {
    let site = Site::new("");
    fs::remove_file(site.path("unseal")).unwrap();
    let (status, said) = site.run_to_end("run");
    assert_eq!(status.code(), Some(70), "{said}");
    assert!(said.contains("can't read the unseal secret"), "{said}");
    assert!(!site.path("run/supervisor.pid").exists());
}

#[test]
fn directories_that_others_may_enter_are_refused() {
    for name in ["state", "run"] {
        let site = Site::new("");
        fs::create_dir(site.path(name)).unwrap();
        fs::set_permissions(site.path(name), Permissions::from_mode(0o755)).unwrap();
        let (status, said) = site.run_to_end("run");
        assert_eq!(status.code(), Some(70), "{said}");
        assert!(said.contains("chmod 0700"), "{said}");
    }
}

#[test]
fn another_unseal_secret_than_the_clusters_ends_with_70() {
    let mut daemon = Daemon::start("replicas = 1");
    daemon.connect(0).greet().call(&InitializeCluster).unwrap();
    daemon.close_stdin();
    assert!(daemon.await_end().success());
    // The same secret, as an editor may save it.
    daemon.site().write_unseal("\u{feff}an unseal secret of a test \r\n");
    let (status, said) = daemon.site().run_to_end("check");
    assert!(status.success(), "{said}");
    daemon.site().write_unseal("'an unseal secret of a test'\n");
    for command in ["check", "run"] {
        fs::write(daemon.site().path("log"), "").unwrap();
        let (status, said) = daemon.site().run_to_end(command);
        assert_eq!(status.code(), Some(70), "{command}: {said}");
        assert!(said.contains("does not open this cluster"), "{command}: {said}");
        assert!(said.contains("in quotation marks"), "{command}: {said}");
    }
}
