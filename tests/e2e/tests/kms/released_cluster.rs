//! A cluster that release 0.1.0 published to etcd opens, on its old machine and on a new one.
//!
//! The programs of that release made `released/cluster-0.1.0.tar.gz`. It contains a snapshot of
//! etcd, the state directory of machine `a`, access keys, KMS and Transit ciphertexts, PKCS#11
//! objects, and a site that is stored in the cluster.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::{Program, Token, Upstream, address, binary, run, tool, wait};
use serde_json::{Value, json};

/// The plaintext of all ciphertexts, in Base64.
const PLAINTEXT: &str = "c3RheXM=";

#[test]
#[ignore = "needs etcd, opensc"]
fn a_published_cluster_opens_on_its_old_machine_and_on_a_new_one() {
    let cluster = Cluster::unpack();
    let (_etcd, etcd) = cluster.restore_etcd();

    let old = Machine::start(&cluster, "a", etcd);
    old.check_data();

    let new = Machine::start(&cluster, "b", etcd);
    let join = "store join --config engine-b.toml";
    await_success("the new machine joins", &mut new.command(&binary("hsm-engine"), join));
    new.check_data();
}

/// A directory with the release's data.
struct Cluster(tempfile::TempDir);

impl Cluster {
    fn unpack() -> Self {
        let cluster = Self(tempfile::tempdir().unwrap());
        let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/cluster-0.1.0.tar.gz");
        run(cluster.command(Path::new("tar"), "-xzf").arg(archive)).success();
        cluster
    }

    /// Starts etcd from the snapshot, and returns its address for clients.
    fn restore_etcd(&self) -> (Program, SocketAddr) {
        let [etcd, etcdctl] = tool::require_all(["etcd", "etcdctl"]);
        let [client, peer] = address::free();
        let member = format!(
            "--data-dir etcd --name only --initial-cluster only=http://{peer} \
             --initial-advertise-peer-urls http://{peer}"
        );
        let restore = format!("snapshot restore etcd.snapshot {member}");
        run(self.command(&etcdctl, &restore).env("ETCDCTL_API", "3")).success();
        let flags = format!(
            "{member} --max-txn-ops=10000 --max-request-bytes=8388608 \
             --listen-peer-urls http://{peer} --listen-client-urls http://{client} \
             --advertise-client-urls http://{client}"
        );
        let log = File::create(self.path("etcd.out")).unwrap();
        let program = Program::start(self.command(&etcd, &flags).stderr(log));
        await_success("etcd is healthy", &mut self.curl(&format!("http://{client}/health")));
        (program, client)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap().trim().to_owned()
    }

    /// Returns a variable from a file with the output of `hsm kms access-key create`.
    fn variable(&self, file: &str, name: &str) -> String {
        let text = self.read(file);
        let prefix = format!("{name}=");
        text.split_whitespace().find_map(|word| word.strip_prefix(&prefix)).unwrap().to_owned()
    }

    /// A command in the directory. It inherits no credentials, endpoints or HTTP proxies.
    fn command(&self, program: &Path, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.0.path()).args(arguments.split_whitespace()).env_clear();
        command.envs(std::env::vars_os().filter(|(name, _)| name == "PATH"));
        command.env("HOME", self.0.path()).env("XDG_RUNTIME_DIR", self.0.path());
        command
    }

    fn curl(&self, arguments: &str) -> Command {
        let options = "--silent --show-error --fail-with-body --max-time 60";
        self.command(&tool::require("curl"), &format!("{options} {arguments}"))
    }

    /// Runs a server with the files `NAME.toml` and `NAME.log`.
    fn serve(&self, program: &str, name: &str, settings: &str) -> Program {
        let file = self.path(&format!("{name}.toml"));
        fs::write(&file, settings).unwrap();
        let log = File::create(file.with_extension("log")).unwrap();
        Program::start(self.command(&binary(program), "run --config").arg(file).stderr(log))
    }
}

impl Drop for Cluster {
    /// Prints the logs if the test has failed.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for file in fs::read_dir(self.0.path()).into_iter().flatten().flatten() {
            let path = file.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                let log = fs::read_to_string(&path).unwrap_or_default();
                eprintln!("{}:\n{log}", path.display());
            }
        }
    }
}

/// An engine and its link to etcd.
struct Machine<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    sockets: PathBuf,
    _programs: [Program; 2],
}

impl<'a> Machine<'a> {
    fn start(cluster: &'a Cluster, name: &'a str, etcd: SocketAddr) -> Self {
        let [state, sockets] =
            ["state", "run"].map(|prefix| cluster.path(&format!("{prefix}-{name}")));
        let unseal = cluster.path("unseal");
        let settings = format!(
            "state-dir = {state:?}\nsocket-dir = {sockets:?}\nunseal-file = {unseal:?}\n\
             replicas = 1\n[cluster]\n"
        );
        let engine = cluster.serve("hsm-engine", &format!("engine-{name}"), &settings);
        let settings = format!("socket-dir = {sockets:?}\n[etcd]\nendpoints = ['http://{etcd}']\n");
        let link = cluster.serve("hsm-store-link", &format!("link-{name}"), &settings);
        address::await_socket("the engine", &sockets.join("engine-0.sock"));
        Self { cluster, name, sockets, _programs: [engine, link] }
    }

    fn command(&self, program: &Path, arguments: &str) -> Command {
        let mut command = self.cluster.command(program, arguments);
        command.env("HSM_ENGINES", &self.sockets);
        command
    }

    /// The `[hsm]` table of a server that logs in at this machine.
    fn login(&self, user: &str) -> String {
        let sockets = &self.sockets;
        let password = self.cluster.path(&format!("pw-{user}"));
        format!("[hsm]\nengines = [{sockets:?}]\nuser = '{user}'\npassword-file = {password:?}\n")
    }

    fn check_data(&self) {
        let info = "--user app --password-file pw-app key info root";
        await_success("the engine has the keys", &mut self.command(&binary("hsm"), info));
        self.check_gateway();
        self.check_pkcs11();
        self.check_site();
    }

    fn check_gateway(&self) {
        let cluster = self.cluster;
        let [address] = address::free();
        let settings = format!("listen = ['{address}']\n{}", self.login("kmsuser"));
        let _gateway = cluster.serve("hsm-kms", &format!("kms-{}", self.name), &settings);
        let [id, secret] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
            .map(|name| cluster.variable("kms.env", name));
        let kms = |operation: &str, body: Value| {
            let mut curl = cluster.curl(&format!(
                "--aws-sigv4 aws:amz:us-east-1:kms --user {id}:{secret} http://{address}/"
            ));
            curl.args(["--header", "Content-Type: application/x-amz-json-1.1", "--header"]);
            curl.arg(format!("X-Amz-Target: TrentService.{operation}"));
            curl.args(["--data", &body.to_string()]);
            curl
        };
        await_success("the gateway answers", &mut kms("ListKeys", json!({})));

        // One ciphertext was created before the key's rotation, and one after it.
        for blob in ["blob-1", "blob-2"].map(|file| cluster.read(file)) {
            let request = json!({ "CiphertextBlob": blob, "EncryptionContext": { "a": "b" } });
            assert_eq!(run(&mut kms("Decrypt", request)).json()["Plaintext"], PLAINTEXT);
        }
        assert!(run(&mut kms("ListAliases", json!({}))).success().contains("\"alias/orders\""));
        let orders = run(&mut kms("DescribeKey", json!({ "KeyId": "alias/orders" }))).json();
        let request = json!({ "KeyId": orders["KeyMetadata"]["KeyId"] });
        let tags = run(&mut kms("ListResourceTags", request)).json();
        assert_eq!(tags["Tags"], json!([{ "TagKey": "team", "TagValue": "orders" }]));
        let disabled = run(&mut kms("DescribeKey", json!({ "KeyId": cluster.read("disabled") })));
        assert_eq!(disabled.json()["KeyMetadata"]["KeyState"], "Disabled");

        let token = format!("X-Vault-Token: {}", cluster.variable("transit.env", "VAULT_TOKEN"));
        let request = json!({ "ciphertext": cluster.read("transit-blob") }).to_string();
        let mut transit = cluster.curl(&format!("http://{address}/v1/transit/decrypt/notes"));
        let reply = run(transit.args(["--header", &token, "--data", &request])).json();
        assert_eq!(reply["data"]["plaintext"], PLAINTEXT);
    }

    fn check_pkcs11(&self) {
        let Self { cluster, name, .. } = *self;
        let pkcs11 = |arguments: &str| {
            let mut command = self.command(&tool::require("pkcs11-tool"), arguments);
            command.arg("--module").arg(Token::library());
            command.args(["--login", "--pin", &format!("app:{}", cluster.read("pw-app"))]);
            run(&mut command).success()
        };
        let openssl = |line: &str| run(&mut cluster.command(&tool::require("openssl"), line));
        assert!(pkcs11("--list-objects").contains("Schlüssel 1"));

        pkcs11(&format!("--read-object --type cert --id 03 -o {name}.der"));
        let [read, written] =
            [name, "root"].map(|stem| fs::read(cluster.path(&format!("{stem}.der"))));
        assert_eq!(read.unwrap(), written.unwrap());

        openssl("dgst -sha256 -binary -out digest root.pem").success();
        pkcs11(&format!(
            "--sign -m ECDSA --id 0102 --signature-format openssl -i digest -o {name}.sig"
        ));
        openssl(&format!(
            "dgst -sha256 -keyform der -verify p11.pub -signature {name}.sig root.pem"
        ))
        .success();
    }

    fn check_site(&self) {
        let upstream = Upstream::start();
        let [address] = address::free();
        let settings = format!(
            "[proxy]\nlisten = ['{address}']\n{}\
             [[site]]\nhost = '*'\ncert = 'cluster'\nto = '{}'\n",
            self.login("web"),
            upstream.url()
        );
        let _proxy = self.cluster.serve("hsm-proxy", &format!("proxy-{}", self.name), &settings);
        let host = format!("shop.example.org:{}", address.port());
        let get = format!("--cacert root.pem --resolve {host}:127.0.0.1 https://{host}/released");
        let page = await_success("the site is served", &mut self.cluster.curl(&get));
        assert!(page.starts_with("GET /released"), "{page}");
    }
}

/// Repeats a command until it succeeds, and returns its output.
#[track_caller]
fn await_success(what: &str, command: &mut Command) -> String {
    let mut last_error = String::new();
    wait::until(what, wait::DEFAULT_TIMEOUT, || {
        let finished = run(command);
        if finished.stderr != last_error {
            eprintln!("{what}: {}", finished.stderr.trim());
            last_error = finished.stderr;
        }
        (finished.code == Some(0)).then_some(finished.stdout)
    })
}
