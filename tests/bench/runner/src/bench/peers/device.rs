//! `hsm-proxy run`, its engines and `hsm-device-link`, with the P-256 key in the test token.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use hsm_hosts::device::{PIN, TOKEN, TestDevice};
use hsm_hosts::tool::find;

use super::ours::{Cluster, start_proxy};
use super::{Peer, Program, START_TIMEOUT, Settings, create_directory, write};
use crate::bench::scenario::Site;
use xtask::error::Error;
use xtask::process::output_of;

/// SoftHSM behind the fault-injecting test library, with the key of the P-256 certificate.
pub(crate) struct BenchToken {
    pub(crate) device: TestDevice,
}

impl BenchToken {
    pub(crate) fn new(settings: &Settings<'_>) -> Result<Self, Error> {
        let mut import = Command::new(find("softhsm2-util").ok_or(Error::MissingTool("softhsm2"))?);
        let device = TestDevice::test_token();
        import.arg("--import").arg(&settings.certificates.p256.key).envs(device.env());
        import.args(["--token", TOKEN, "--pin", PIN, "--label", Site::P256.label(), "--id", "01"]);
        output_of(import)?;
        Ok(Self { device })
    }
}

pub(super) fn start(
    settings: &Settings<'_>,
    tokens: &[BenchToken],
    sessions: u16,
) -> Result<Peer, Error> {
    let directory = create_directory(settings, "ours")?;
    let cluster = Cluster::from_settings(settings);
    let mut programs = vec![cluster.start_without_keys(settings, "[[device]]\nname = \"main\"\n")?];
    cluster.import(&settings.certificates.rsa2048, "tls-server")?;
    for (index, token) in tokens.iter().enumerate() {
        let home = create_directory(settings, &format!("link-{index}"))?;
        let mut sockets = directory.join("run");
        if tokens.len() > 1 {
            // This link sees only one replica.
            let name = format!("device-{index}.sock");
            std::fs::hard_link(sockets.join(&name), home.join(&name))
                .map_err(Error::file(&home))?;
            sockets.clone_from(&home);
        }
        let mut link = start_link(settings, &home, &sockets, token, sessions)?;
        let replicas = if tokens.len() > 1 { index..index + 1 } else { 0..2 };
        for socket in (0..2)
            .filter(|replica| replicas.contains(&usize::from(*replica)))
            .map(|replica| cluster.socket(replica))
        {
            let is_up = || is_device_up(settings, &socket);
            link.server.await_ready(link.name, &socket.display(), START_TIMEOUT, is_up)?;
        }
        programs.push(link);
    }
    let label = Site::P256.label();
    let uri = format!("pkcs11:object={label}");
    let adopt = ["device", "adopt", "main", &uri, "--owner", "web", "--usage", "tls-server"];
    cluster.as_user("admin", &[&adopt[..], &["--label", label]].concat())?;
    start_proxy(settings, &directory, &cluster, programs)
}

/// Starts a link with the default timeouts.
fn start_link(
    settings: &Settings<'_>,
    home: &Path,
    sockets: &Path,
    BenchToken { device }: &BenchToken,
    sessions: u16,
) -> Result<Program, Error> {
    let mut text = format!(
        "uri = {:?}\npin-file = {:?}\nsocket-dir = {sockets:?}\nstate-dir = {home:?}\n\
         sessions = {sessions}\n[env]\n",
        device.uri(),
        device.pin_file(),
    );
    for (name, value) in device.env() {
        let _ = writeln!(text, "{name} = {value:?}");
    }
    let config = home.join("main.toml");
    write(&config, &text)?;
    let mut command = Command::new(settings.programs.join("hsm-device-link"));
    command.args(["run", "--config"]).arg(&config);
    Program::start("hsm-device-link", command, settings, &home.join("log"))
}

fn is_device_up(settings: &Settings<'_>, socket: &Path) -> bool {
    let mut info = Command::new(settings.programs.join("hsm"));
    info.arg("--engine").arg(socket).args(["--output", "json", "cluster", "info"]);
    xtask::process::report_of(info)
        .is_ok_and(|info| info["data"]["engines"][0]["devices"][0]["state"] == "up")
}
