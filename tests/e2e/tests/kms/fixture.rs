//! A cluster with `kmsuser`, its gateways, and a proxy in front of them.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::{
    Installation, InstallationOptions, Program, address, binaries, binary, wait, write_private,
};

/// Two engines. The password of `kmsuser` is in the file of that name.
pub(crate) struct Cluster {
    pub(crate) installation: Installation,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        Self::start_with(InstallationOptions::default())
    }

    pub(crate) fn start_with(options: InstallationOptions<'_>) -> Self {
        let Self { installation } = Self::empty(options);
        installation.hsm("cluster init").success();
        installation.hsm("cluster activate --admin alice --new-password-file alice").success();
        installation
            .json("alice", "user create kmsuser --role crypto-user --new-password-file kmsuser");
        installation.with_password("kmsuser", "login").success();
        Self { installation }
    }

    /// Engines into which a backup can be restored.
    pub(crate) fn empty(options: InstallationOptions<'_>) -> Self {
        let installation = Installation::start(options);
        write_private(&installation.path("kmsuser"), "the password of kmsuser\n");
        Self { installation }
    }

    /// Starts a gateway with the files `NAME.toml` and `NAME.log`.
    pub(crate) fn gateway(&self, name: &str) -> Gateway {
        self.gateway_with(name, "")
    }

    /// Like [`Self::gateway`], with further tables in its configuration.
    pub(crate) fn gateway_with(&self, name: &str, tables: &str) -> Gateway {
        let [file, log] =
            ["toml", "log"].map(|extension| self.installation.path(&format!("{name}.{extension}")));
        let settings = "listen = ['127.0.0.1:0']\nxks-deadline = '1m'\nlog = 'debug'\n\
                        [hsm]\nengines = ['run']\npassword-file = 'kmsuser'\n";
        fs::write(&file, [settings, tables].concat()).unwrap();
        let mut command = self.installation.command(&binary("hsm-kms"), &["run", "--config"]);
        let mut program = Program::start(command.arg(file).stderr(File::create(&log).unwrap()));
        let url = wait::until("the gateway listens", wait::DEFAULT_TIMEOUT, || {
            let status = program.child().try_wait().unwrap();
            let output = fs::read_to_string(&log).unwrap();
            assert_eq!(status, None, "{output}");
            Some(output.split_once("listening on ")?.1.split_once('\n')?.0.to_owned())
        });
        Gateway { _program: program, url }
    }

    /// An access key for `kms`, `xks` or `transit`, whose principal may do everything.
    pub(crate) fn access_key(&self, principal: &str, api: &str) -> AccessKey {
        let create = "--output json kms access-key create --actions * --keys *";
        let created =
            self.installation.hsm(&format!("{create} --name {principal} --for {api}")).json();
        let [id, secret] =
            ["id", "secret"].map(|field| created["data"][field].as_str().unwrap().to_owned());
        AccessKey { id, secret }
    }

    /// Starts the cluster's one proxy, for `localhost`. `settings` are further lines of its site.
    pub(crate) fn proxy(&self, gateway: &Gateway, settings: &str) -> Proxy {
        let installation = &self.installation;
        installation.json("alice", "user create web --role crypto-user --new-password-file web");
        for command in [
            "key generate-asymmetric-pair ec --curve p384 --label root",
            "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label www",
            "cert ca-init --key root --cn root --out root.pem",
            "cert csr --key www --dns localhost --out www.csr",
            "cert issue --csr www.csr --issuer root.pem --issuer-key root --out www.pem",
        ] {
            installation.json("web", command);
        }
        let [address] = address::free();
        let [run, password, certificate] =
            ["run", "web", "www.pem"].map(|name| installation.path(name));
        let settings = format!(
            "[proxy]\nlisten = ['{address}']\n\
             [hsm]\nengines = [{run:?}]\nuser = 'web'\npassword-file = {password:?}\n\
             [[site]]\nhost = 'localhost'\ncert = {certificate:?}\nto = '{}'\n{settings}",
            gateway.url
        );
        fs::write(installation.path("proxy.toml"), settings).unwrap();
        let mut command =
            installation.command(&binary("hsm-proxy"), &["run", "--config", "proxy.toml"]);
        let program = Program::start(&mut command);
        address::await_port("the proxy", address);
        Proxy { _program: program, address, ca: installation.path("root.pem") }
    }

    /// A client in the cluster's directory. It inherits no credentials, endpoints or HTTP proxies.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = self.installation.command(program, &[]);
        let directory = self.installation.path("");
        let is_inherited = |name: &str| {
            ["PATH", "GOGC", "GOMAXPROCS"].contains(&name) || name.starts_with("HSM_TEST_")
        };
        command.env_clear().envs(std::env::vars().filter(|(name, _)| is_inherited(name)));
        command.env("HOME", &directory).env("XDG_RUNTIME_DIR", &directory);
        command.env("HSM_E2E_BIN_DIR", binaries()).envs([
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_MAX_ATTEMPTS", "1"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_DEFAULT_REGION", "us-east-1"),
            ("PYTHONDONTWRITEBYTECODE", "1"),
            ("LANG", "C.UTF-8"),
        ]);
        command
    }
}

/// A running `hsm-kms`.
pub(crate) struct Gateway {
    _program: Program,
    /// `http://127.0.0.1:PORT`
    pub(crate) url: String,
}

pub(crate) struct AccessKey {
    pub(crate) id: String,
    /// For Transit, the whole token.
    pub(crate) secret: String,
}

/// A running `hsm-proxy`.
pub(crate) struct Proxy {
    _program: Program,
    pub(crate) address: SocketAddr,
    /// The root of its certificate.
    pub(crate) ca: PathBuf,
}

/// Returns the path of a file or directory next to this source file.
pub(crate) fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kms").join(name)
}
