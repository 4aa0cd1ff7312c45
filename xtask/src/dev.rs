//! `cargo xtask dev`: builds the programs and runs `hsm-proxy dev`, or several machines.

mod kms;
mod machines;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cargo::{MAIN_PROGRAMS, Workspace};
use crate::error::Error;
use crate::kms_stack::KmsStack;
use crate::process::exec;
use crate::tools;

/// The options of `hsm-proxy dev`, which defines their defaults.
#[derive(Args)]
pub(crate) struct Dev {
    /// Serve the sites of this configuration file, with local engines, listeners and certificates.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["to", "machines"])]
    config: Option<String>,
    /// Forward requests to this server, like :3000, localhost:3000 or a URL, instead of serving a
    /// built-in page.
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
    /// Run optimized programs, for load tests. They take several times as long to build, and go
    /// into target/release instead of target/quick.
    #[arg(long, conflicts_with = "programs")]
    release: bool,
    /// Build the programs and exit.
    #[arg(long, conflicts_with_all = ["programs", "machines", "kms"])]
    build_only: bool,
}

impl Dev {
    /// Without `--machines` or `--kms`, this execs the proxy, so that signals reach it.
    pub(crate) fn run(&self) -> Result<(), Error> {
        if self.build_only {
            return self.programs(&[]).map(drop);
        }
        if let Some(machines) = self.machines {
            tools::require_host_tools()?;
            return machines::run(&self.programs(&["hsm-store-link"])?, machines);
        }
        if self.kms {
            let programs = self.programs(&["hsm-kms"])?;
            let state = self.state_dir.as_deref().unwrap_or(Path::new(".hsm-dev"));
            let stack = KmsStack::start(&programs, state, &self.options(), self.kms_listen)?;
            return kms::serve(stack, &programs);
        }
        let mut command = Command::new(self.programs(&[])?.join("hsm-proxy"));
        command.arg("dev").args(self.options());
        if let Some(directory) = &self.state_dir {
            command.arg("--state-dir").arg(directory);
        }
        Err(exec(command))
    }

    /// The options for `hsm-proxy dev`, except the state directory.
    fn options(&self) -> Vec<String> {
        let config = self.config.as_ref().map(|file| format!("--config={file}"));
        let to = self.to.as_ref().map(|url| format!("--to={url}"));
        let listen = self.listen.as_ref().map(|address| format!("--listen={address}"));
        let replicas = self.replicas.map(|count| format!("--replicas={count}"));
        // The upstream may be hsm-kms, some of whose clients need `Content-Length` in this exact
        // case.
        let case = (self.kms && to.is_some()).then(|| "--keep-header-case".to_owned());
        [config, to, listen, replicas, case].into_iter().flatten().collect()
    }

    /// Returns the directory of the main programs and those of `others`. Builds them, unless
    /// `--programs` is given.
    fn programs(&self, others: &[&'static str]) -> Result<PathBuf, Error> {
        if let Some(directory) = &self.programs {
            let engine = directory.join("hsm-engine");
            return engine.metadata().map(|_| directory.clone()).map_err(Error::file(&engine));
        }
        let workspace = Workspace::find()?;
        let packages = [MAIN_PROGRAMS, others].concat();
        if self.release {
            return workspace.build_with_profile("release", &packages);
        }
        workspace.build_debug(&packages)?;
        eprintln!(
            "xtask: this build is not optimized, and not for load tests; for those, run \
             `cargo xtask dev --release`"
        );
        // Building the tests must not replace the programs of a running cluster.
        workspace.link_debug(&packages, "quick")
    }
}
