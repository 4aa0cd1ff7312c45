//! `cargo xtask dev`: builds the programs and runs `hsm-proxy dev`, or several machines.

mod kms;
mod machines;

use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::kms_stack::KmsStack;
use crate::tools;

/// The options of `hsm-proxy dev`, which defines their defaults.
#[derive(Args)]
pub(crate) struct Dev {
    /// Forward requests to this server, like http://127.0.0.1:3000, instead of serving a built-in
    /// page.
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// Address and port to serve on.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// Where the cluster, its keys and certificates are kept.
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Number of engines.
    #[arg(long, value_name = "N")]
    replicas: Option<u16>,
    /// Also start hsm-kms with the key alias/dev, and print the settings for its clients.
    #[arg(long)]
    kms: bool,
    /// The loopback address and port of hsm-kms.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:4599", requires = "kms")]
    kms_listen: SocketAddr,
    /// Start N machines in network namespaces instead, each with etcd, hsm-store-link, two engines
    /// and a proxy. Needs root.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(3..=7),
          conflicts_with_all = ["to", "listen", "state_dir", "replicas", "kms"])]
    machines: Option<u8>,
    /// Run the programs of this directory, such as target/debug, instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Build the programs and exit.
    #[arg(long, conflicts_with_all = ["programs", "machines", "kms"])]
    build_only: bool,
}

/// The servers, and the tools that are useful while they run.
const PACKAGES: [&str; 4] = ["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-loadtest"];

/// The packages for `--machines`.
const MACHINE_PACKAGES: [&str; 5] =
    ["hsm-proxy", "hsm-engine", "hsm-cli", "hsm-loadtest", "hsm-store-link"];

impl Dev {
    /// Without `--machines` or `--kms`, this execs the proxy, so that signals reach it.
    pub(crate) fn run(&self) -> Result<(), Error> {
        if self.build_only {
            return self.programs(&PACKAGES).map(drop);
        }
        if let Some(machines) = self.machines {
            tools::require_host_tools()?;
            return machines::run(&self.programs(&MACHINE_PACKAGES)?, machines);
        }
        if self.kms {
            let programs = self.programs(&[&PACKAGES[..], &["hsm-kms"]].concat())?;
            let state = self.state_dir.as_deref().unwrap_or(Path::new(".hsm-dev"));
            let stack = KmsStack::start(&programs, state, &self.options(), self.kms_listen)?;
            return kms::serve(stack, &programs);
        }
        let program = self.programs(&PACKAGES)?.join("hsm-proxy");
        let mut command = Command::new(&program);
        command.arg("dev").args(self.options());
        if let Some(directory) = &self.state_dir {
            command.arg("--state-dir").arg(directory);
        }
        Err(Error::Start { program: program.display().to_string(), source: command.exec() })
    }

    /// The options for `hsm-proxy dev`, except the state directory.
    fn options(&self) -> Vec<String> {
        let to = self.to.as_ref().map(|url| format!("--to={url}"));
        let listen = self.listen.as_ref().map(|address| format!("--listen={address}"));
        let replicas = self.replicas.map(|count| format!("--replicas={count}"));
        // The upstream may be hsm-kms, some of whose clients need `Content-Length` in this exact
        // case.
        let case = (self.kms && to.is_some()).then(|| "--keep-header-case".to_owned());
        [to, listen, replicas, case].into_iter().flatten().collect()
    }

    /// Returns the directory of the programs. Builds them, unless `--programs` is given.
    fn programs(&self, packages: &[&'static str]) -> Result<PathBuf, Error> {
        if let Some(directory) = &self.programs {
            let engine = directory.join("hsm-engine");
            return engine.metadata().map(|_| directory.clone()).map_err(Error::file(&engine));
        }
        let workspace = Workspace::find()?;
        workspace.build_with_quick_profile(packages)
    }
}
