//! A second cluster whose `hsm-kms` stands for AWS KMS.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;

use hsm_hosts::device::link_settings;

use crate::{Installation, InstallationOptions, Program, address, binary, write_private};

/// A KMS on a loopback address, with an access key that may do everything.
#[derive(Debug)]
pub struct KmsDevice {
    gateway: Option<Program>,
    address: SocketAddr,
    installation: Installation,
}

impl KmsDevice {
    /// Starts the cluster and its gateway.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn start() -> Self {
        let installation = Installation::start(InstallationOptions::default());
        installation.hsm("cluster init").success();
        installation.hsm("cluster activate --admin alice --new-password-file alice").success();
        installation
            .json("alice", "user create kmsuser --role crypto-user --new-password-file web");
        let create = "--user kmsuser --password-file web --output json \
                      kms access-key create --name link --actions * --keys *";
        let created = installation.hsm(create).json();
        let [id, secret] =
            ["id", "secret"].map(|field| created["data"][field].as_str().expect(field));
        let credentials =
            format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n");
        let [address] = address::free();
        let settings =
            format!("listen = ['{address}']\n[hsm]\nengines = ['run']\npassword-file = 'web'\n");
        fs::write(installation.path("kms.toml"), settings).expect("a writable directory");
        let mut device = Self { gateway: None, address, installation };
        write_private(&device.credentials_file(), &credentials);
        device.start_gateway();
        device
    }

    /// The URI for the link. It reaches this KMS only together with [`Self::env`].
    pub fn uri(&self) -> String {
        "aws-kms:us-east-1".into()
    }

    /// The gateway's URL.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The access key, in the format of `~/.aws/credentials`.
    pub fn credentials_file(&self) -> PathBuf {
        self.installation.path("aws-credentials")
    }

    /// The link's variables. They replace every default address of AWS by a loopback address.
    pub fn env(&self) -> Vec<(String, String)> {
        [
            ("AWS_ENDPOINT_URL", self.endpoint()),
            ("AWS_SHARED_CREDENTIALS_FILE", self.credentials_file().display().to_string()),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", self.endpoint()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into()
    }

    /// The link's configuration. See [`link_settings`].
    pub fn settings(&self) -> String {
        link_settings(&self.uri(), "", &self.env())
    }

    /// The cluster behind the gateway. The password of `kmsuser` is in the file `web`.
    pub fn installation(&self) -> &Installation {
        &self.installation
    }

    /// Kills the gateway.
    pub fn stop_gateway(&mut self) {
        self.gateway = None;
    }

    /// Starts the gateway, and waits until it listens.
    ///
    /// # Panics
    ///
    /// On timeout.
    pub fn start_gateway(&mut self) {
        self.stop_gateway();
        let log = File::create(self.installation.path("kms.log")).expect("a writable directory");
        let mut run =
            self.installation.command(&binary("hsm-kms"), &["run", "--config", "kms.toml"]);
        self.gateway = Some(Program::start(run.stderr(log)));
        address::await_port("hsm-kms", self.address);
    }
}
