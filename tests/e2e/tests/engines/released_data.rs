//! Data of earlier releases can be opened and used.
//!
//! Each archive in `released/` was made by the programs of its release. It contains a cluster with
//! keys of every type, an audit log, backups, ciphertexts, signatures, and a proxy's configuration.
//! The tests of `hsm-kms` open the archive of a cluster with etcd.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{CommandOutput, Program, Upstream, address, binary, run, wait};
use rustix::process::Signal;

/// Defines a module with all tests for one archive.
macro_rules! tests_of {
    ($release:ident, $archive:literal) => {
        mod $release {
            #[test]
            fn keys_ciphertexts_and_signatures_still_work() {
                super::check_keys($archive);
            }

            #[test]
            fn a_proxy_runs_with_the_old_configuration() {
                super::check_proxy($archive);
            }

            #[test]
            fn a_backup_is_restored_into_an_empty_cluster() {
                super::check_backup($archive);
            }
        }
    };
}

// An early build of 0.1.0: store 1, audit log 2, backup 1.
tests_of!(early_build, "store-1.tar.gz");
tests_of!(release_0_1_0, "store-0.1.0.tar.gz");

/// Engines in a directory with the release's data.
struct Cluster {
    engines: Program,
    directory: tempfile::TempDir,
}

impl Cluster {
    fn open(archive: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(archive);
        run(Command::new("tar").arg("-xzf").arg(released).arg("-C").arg(directory.path()))
            .success();
        // `@W@` is the placeholder for the working directory.
        for file in ["engine.toml", "proxy.toml"] {
            let path = directory.path().join(file);
            let root = directory.path().to_str().unwrap();
            fs::write(&path, fs::read_to_string(&path).unwrap().replace("@W@", root)).unwrap();
        }
        let engines = engines(directory.path(), "engine.toml");
        Self { engines, directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs `hsm` in the directory.
    fn hsm(&self, arguments: &str) -> CommandOutput {
        let mut command = Command::new(binary("hsm"));
        command.current_dir(self.directory.path()).args(arguments.split(' '));
        command.env("HSM_ENGINES", self.path("run/engine-0.sock"));
        command.env("XDG_RUNTIME_DIR", self.directory.path()).env_remove("CREDENTIALS_DIRECTORY");
        run(&mut command)
    }

    fn as_user(&self, user: &str, arguments: &str) -> CommandOutput {
        self.hsm(&format!("--user {user} --password-file pw-{user} {arguments}"))
    }

    /// The ids and labels of a user's keys.
    fn keys(&self, user: &str) -> BTreeSet<String> {
        ids(&self.as_user(user, "--output json key list").json())
    }

    /// Like [`Self::keys`], as the earlier release listed them.
    fn released_keys(&self, user: &str) -> BTreeSet<String> {
        let listed = fs::read_to_string(self.path(&format!("keys-{user}.json"))).unwrap();
        ids(&serde_json::from_str(&listed).unwrap())
    }
}

fn ids(listed: &serde_json::Value) -> BTreeSet<String> {
    let keys = listed["data"]["keys"].as_array().unwrap();
    keys.iter().map(|key| format!("{} {}", key["id"], key["label"])).collect()
}

/// Starts engines with a configuration in the directory, and waits until both listen.
fn engines(directory: &Path, configuration: &str) -> Program {
    let mut command = Command::new(binary("hsm-engine"));
    command
        .arg("run")
        .arg("--config")
        .arg(directory.join(configuration))
        .env_remove("CREDENTIALS_DIRECTORY");
    let engines = Program::start(&mut command);
    for number in 0..2 {
        address::await_socket("the engine", &directory.join(format!("run/engine-{number}.sock")));
    }
    engines
}

fn check_keys(archive: &str) {
    let cluster = Cluster::open(archive);
    for (user, min_keys) in [("app", 10), ("web", 2)] {
        let keys = cluster.keys(user);
        assert_eq!(keys, cluster.released_keys(user));
        assert!(keys.len() >= min_keys, "{keys:?}");
    }
    cluster.as_user("app", "crypto decrypt --key aes --data-file cipher --out back").success();
    assert_eq!(fs::read(cluster.path("back")).unwrap(), fs::read(cluster.path("plain")).unwrap());
    let shared = cluster.as_user("app", "--output json key info aes").json();
    let id = shared["data"]["id"].as_str().unwrap();
    let decrypt = format!("crypto decrypt --key id:{id} --data-file cipher --out shared");
    cluster.as_user("web", &decrypt).success();
    cluster.as_user("app", "crypto mac --key mac --data-file plain --out mac").success();
    assert_eq!(fs::read(cluster.path("mac")).unwrap(), fs::read(cluster.path("sig-mac")).unwrap());
    for key in ["rsa", "ec-p256", "ec-p521", "ed", "ml"] {
        let verify =
            format!("crypto verify --key {key} --data-file plain --signature-file sig-{key}");
        cluster.as_user("app", &verify).success();
        cluster.as_user("app", &format!("crypto sign --key {key} --data-file plain")).success();
    }
    let unwrap = "key unwrap --wrapping-key kek --mechanism aes-kwp --label back --form aes \
                  --usage encrypt --file wrapped";
    cluster.as_user("app", unwrap).success();
    cluster.hsm("audit verify --dir state/audit").success();
}

fn check_proxy(archive: &str) {
    let cluster = Cluster::open(archive);
    let upstream = Upstream::start();
    let [address] = address::free();
    let file = cluster.path("proxy.toml");
    let text = fs::read_to_string(&file).unwrap().replace("http://127.0.0.1:@UP@", &upstream.url());
    fs::write(&file, text.replace("127.0.0.1:@PORT@", &address.to_string())).unwrap();
    let curl = hsm_e2e::tool::require("curl");
    let _proxy =
        Program::start(Command::new(binary("hsm-proxy")).arg("run").arg("--config").arg(&file));
    address::await_port("the proxy", address);
    let mut get = Command::new(curl);
    get.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "60", "--cacert"]);
    get.arg(cluster.path("root.pem")).arg("--resolve");
    get.arg(format!("www.example.org:{}:127.0.0.1", address.port()));
    get.arg(format!("https://www.example.org:{}/released", address.port()));
    assert!(run(&mut get).success().starts_with("GET /released"));
}

fn check_backup(archive: &str) {
    let mut cluster = Cluster::open(archive);
    cluster.engines.signal(Signal::TERM);
    cluster.engines.wait(Duration::from_secs(60));
    fs::DirBuilder::new().mode(0o700).create(cluster.path("again")).unwrap();
    let old = fs::read_to_string(cluster.path("engine.toml")).unwrap();
    let (engine, _) = old.split_once("[backup]").unwrap();
    fs::write(cluster.path("again.toml"), engine.replace("/state\"", "/again\"")).unwrap();
    cluster.engines = engines(cluster.directory.path(), "again.toml");
    let backups =
        fs::read_dir(cluster.path("backups")).unwrap().map(|entry| entry.unwrap().file_name());
    let newest = backups.max().unwrap().into_string().unwrap();
    cluster.hsm(&format!("backup restore --identity identity backups/{newest}")).success();
    let keys = wait::until("the users are restored", Duration::from_secs(60), || {
        let listed = cluster.as_user("app", "--output json key list");
        (listed.code == Some(0)).then(|| ids(&listed.json()))
    });
    assert_eq!(keys, cluster.released_keys("app"));
}
