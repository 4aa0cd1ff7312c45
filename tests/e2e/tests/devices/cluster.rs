//! A running cluster with the device `main`, and a proxy in front of it.

use std::path::PathBuf;

use hsm_e2e::{Installation, InstallationOptions, SiteConnection, StandaloneProxy, wait};
use hsm_hosts::device::{DeviceLink, TestDevice};
use serde_json::Value;

/// The site whose key is in the device.
pub(crate) const DEVICE_SITE: &str = "device.example";
/// The site with a software key.
pub(crate) const SOFTWARE_SITE: &str = "software.example";

/// Two replicas and a link. Fields are dropped in order, so the directory is removed last.
pub(crate) struct DeviceCluster {
    pub(crate) proxy: StandaloneProxy,
    pub(crate) link: Option<DeviceLink>,
    pub(crate) engines: Installation,
}

impl DeviceCluster {
    /// Starts engines without a cluster. `tables` are further tables for their configuration.
    pub(crate) fn empty(tables: &str) -> Self {
        let configuration = &format!("worker-threads = 2\n[[device]]\nname = 'main'\n{tables}");
        let engines =
            Installation::start(InstallationOptions { configuration, ..Default::default() });
        Self { proxy: StandaloneProxy::new(&engines.path("")), link: None, engines }
    }

    /// Starts a cluster with a CA, and a link with these settings. No user is bound yet.
    pub(crate) fn start(link_settings: &str, tables: &str) -> Self {
        let mut cluster = Self::empty(tables);
        cluster.engines.initialize();
        for line in [
            "key generate-asymmetric-pair ec --curve p384 --label root",
            "cert ca-init --key root --cn root --out root.pem",
        ] {
            cluster.engines.as_user("ca", line).success();
        }
        cluster.start_link(link_settings);
        cluster
    }

    /// Starts a cluster and a proxy with both sites. `lines` are further settings of the link.
    pub(crate) fn serving(device: &TestDevice, lines: &str) -> Self {
        let mut cluster = Self::start(&device.settings_with(lines), "");
        cluster.add_site(SOFTWARE_SITE);
        cluster.bind();
        cluster.add_site(DEVICE_SITE);
        cluster
            .start_proxy(&[DEVICE_SITE, SOFTWARE_SITE].map(|it| cluster.proxy.site(it)).concat());
        cluster
    }

    /// Replaces the link, and waits until both replicas can use the device.
    pub(crate) fn start_link(&mut self, settings: &str) {
        if self.link.take().is_some() {
            self.await_state("down");
        }
        let engines = &self.engines;
        self.link =
            Some(DeviceLink::start(&engines.path(""), "main", &engines.path("run"), settings));
        self.await_state("up");
    }

    /// Waits until `hsm cluster info` shows this state of the device for both replicas.
    #[track_caller]
    pub(crate) fn await_state(&self, state: &str) {
        wait::eventually(&format!("the device is {state}"), || {
            // The command fails while a replica restarts.
            let output = self.engines.hsm("--output json cluster info").stdout;
            let info: Value = serde_json::from_str(&output).unwrap();
            (0..2).all(|index| info["data"]["engines"][index]["devices"][0]["state"] == state)
        });
    }

    pub(crate) fn bind(&self) {
        self.engines.as_user("alice", "device bind main --owner web").success();
    }

    /// Generates a key with the label `host`, and a certificate for it.
    pub(crate) fn add_site(&self, host: &str) {
        let generate = "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label";
        self.engines.as_user("web", &*format!("{generate} {host}")).success();
        self.certify(host);
    }

    /// Issues `HOST.pem` for the key with the label `host`.
    pub(crate) fn certify(&self, host: &str) {
        let request = format!("cert csr --key {host} --dns {host} --out {host}.csr");
        self.engines.as_user("web", &*request).success();
        let issue = "cert issue --issuer root.pem --issuer-key root";
        self.engines
            .as_user("ca", &*format!("{issue} --csr {host}.csr --out {host}.pem"))
            .success();
    }

    pub(crate) fn start_proxy(&mut self, tables: &str) {
        let sockets = [0, 1].map(|replica| self.engines.socket(replica));
        self.proxy.start(&sockets, &self.engines.path("web"), tables);
    }

    pub(crate) fn ca(&self) -> PathBuf {
        self.engines.path("root.pem")
    }

    /// Makes a full handshake with a site.
    pub(crate) fn connect(&self, host: &str) -> std::io::Result<SiteConnection> {
        self.proxy.connect(host, &self.ca())
    }

    /// Returns the keys of `hsm device list`.
    pub(crate) fn device_keys(&self) -> Vec<Value> {
        self.engines.json("alice", "device list")["keys"].as_array().unwrap().clone()
    }
}
