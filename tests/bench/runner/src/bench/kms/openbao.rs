//! OpenBao with file storage and the Transit key `dev`.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_hosts::address;
use serde_json::json;

use super::Settings;
use xtask::error::Error;
use xtask::process::{Server, output_of, report_of};

pub(super) struct OpenBao {
    pub(super) server: Server,
    pub(super) address: SocketAddr,
    /// Holds the root token. OpenBao evaluates no policy for it, which favours OpenBao.
    pub(super) access_key: PathBuf,
}

impl OpenBao {
    pub(super) fn start(settings: &Settings<'_>, bao: &Path, audited: bool) -> Result<Self, Error> {
        let directory = settings.scratch.join(if audited { "openbao-audited" } else { "openbao" });
        fs::create_dir(&directory).map_err(Error::file(&directory))?;
        let address = address::reserve()?;
        let config = directory.join("bao.hcl");
        let mut text = format!(
            "disable_clustering = true\nstorage \"file\" {{ path = \"data\" }}\n\
             listener \"tcp\" {{\naddress = \"{address}\"\ntls_disable = true\n}}\n"
        );
        if audited {
            text.push_str("audit \"file\" \"file\" {\noptions { file_path = \"audit.log\" }\n}\n");
        }
        fs::write(&config, text).map_err(Error::file(&config))?;
        let command = |token: &str, words: &str| {
            let mut command = Command::new(bao);
            command
                .current_dir(&directory)
                .args(words.split(' '))
                .env_clear()
                .env("HOME", &directory);
            command.env("BAO_ADDR", format!("http://{address}")).env("BAO_TOKEN", token);
            command
        };
        let start = || Server::start(command("", "server -config=bao.hcl"), &directory.join("log"));
        let mut server = settings.cores.pinned_to_server_core(start)?;
        let accepts = || TcpStream::connect(address).is_ok();
        server.await_ready("OpenBao", &address, Duration::from_secs(60), accepts)?;

        let init = "operator init -format=json -key-shares=1 -key-threshold=1";
        let secrets = report_of(command("", init))?;
        let token = secrets["root_token"].as_str().unwrap_or_default();
        let access_key = directory.join("access-key.json");
        let share = directory.join("share.json");
        for (path, content) in [
            (&access_key, json!({ "secret": token })),
            (&share, json!({ "key": secrets["unseal_keys_hex"][0] })),
        ] {
            fs::write(path, content.to_string()).map_err(Error::file(path))?;
        }
        output_of(command(token, "write sys/unseal @share.json"))?;
        output_of(command(token, "secrets enable transit"))?;
        output_of(command(token, "write -f transit/keys/dev"))?;
        if audited {
            // Check that auditing is on: OpenBao only warns about unknown settings.
            let log = directory.join("audit.log");
            log.metadata().map_err(Error::file(&log))?;
        }
        Ok(Self { server, address, access_key })
    }
}
