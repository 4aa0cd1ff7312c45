//! `cargo xtask images`: container images from the Debian packages, without a container engine.

mod base;
mod check;
mod layer;
mod package;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::process::{output_of, run};
use crate::tools;
use layer::Layer;
use package::Packages;

/// The tag of the images.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The timestamp of everything in an image, so that builds are reproducible.
const EPOCH: &str = "1970-01-01T00:00:00Z";

const IMAGES: [Image; 5] = [
    Image {
        name: "hsm-proxy",
        programs: &[("hsm-proxy", "hsm-proxy")],
        has_shell: false,
        user: "990:990",
        command: "hsm-proxy run --config /etc/hsm/proxy.toml",
    },
    Image {
        name: "hsm-engine",
        programs: &[
            ("hsm-engine", "hsm-engine"),
            ("hsm-engine", "hsm-store-link"),
            ("hsm-engine", "hsm-device-link"),
            ("hsm-tools", "hsm"),
            // For the checks of docker/scripts/setup.sh, since the proxy's image has no shell.
            ("hsm-proxy", "hsm-proxy"),
        ],
        has_shell: true,
        user: "991:991",
        command: "hsm-engine run --config /etc/hsm/engine.toml",
    },
    Image {
        name: "hsm-tools",
        programs: &[("hsm-tools", "hsm"), ("hsm-tools", "hsm-loadtest")],
        has_shell: true,
        user: "990:990",
        command: "hsm help",
    },
    Image {
        name: "hsm-kms",
        programs: &[("hsm-kms", "hsm-kms")],
        has_shell: false,
        user: "993:993",
        command: "hsm-kms run --config /etc/hsm/kms.toml",
    },
    Image {
        name: "hsm-gateway",
        programs: &[("hsm-gateway", "hsm-gateway")],
        has_shell: false,
        user: "995:995",
        command: "hsm-gateway run --config /etc/hsm/gateway.toml",
    },
];

#[derive(Args)]
pub(crate) struct Images {
    /// Directory of the packages from `cargo xtask dist` [default: target/dist].
    #[arg(long, value_name = "DIR")]
    packages: Option<PathBuf>,
    /// Take the C library, BusyBox and trust anchors from the packages in this directory. By
    /// default, apt downloads the current ones to target/images/base.
    #[arg(long, value_name = "DIR")]
    base: Option<PathBuf>,
    /// The architecture. A foreign one needs --base, or dpkg --add-architecture.
    #[arg(long, value_parser = ["amd64", "arm64"], default_value = host_architecture())]
    architecture: String,
    /// Also rebuild and compare the images, lint the Helm chart and the CloudFormation template,
    /// and run those and docker/compose.yaml in namespaces. Needs root.
    #[arg(long, conflicts_with = "architecture")]
    check: bool,
}

impl Images {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let workspace = Workspace::find()?;
        let out = workspace.target().join("images");
        let dist = self.packages.clone().unwrap_or_else(|| workspace.target().join("dist"));
        let dist = std::path::absolute(dist)?;
        ["dpkg", "umoci", "skopeo"]
            .into_iter()
            .try_for_each(|name| tools::require_program(name, name))?;
        let ours = Packages::new(&dist, &self.architecture, "run `cargo xtask dist`")?;
        let base = match &self.base {
            Some(base) => base.clone(),
            None => base::download(&out.join("base"), &self.architecture)?,
        };
        let base = Packages::new(&base, &self.architecture, "get it by `apt-get download`")?;
        let built = self.build(&ours, &base, &out)?;
        for (image, built) in IMAGES.iter().zip(&built) {
            let name = format!("{}:{VERSION}", image.name);
            let megabytes = built.bytes as f64 / 1e6;
            println!("{name:17} {megabytes:5.1} MB  {}", built.digest);
            image.archive(&out)?;
        }
        println!("OCI layouts, and NAME.tar for `docker load`, are in {}", out.display());
        if self.check {
            if self.build(&ours, &base, tempfile::tempdir()?.path())? != built {
                return Err(Error::Images("a second build produced different images".to_owned()));
            }
            println!("a second build gave the same digests");
            check::all(&workspace, &out, &dist)?;
        }
        Ok(())
    }

    fn build(&self, ours: &Packages, base: &Packages, out: &Path) -> Result<Vec<Built>, Error> {
        let system = base::system(base, &self.architecture)?;
        let shell = base::shell(base)?;
        let build = |image: &Image| {
            let layer = Layer::new()?;
            for (package, program) in image.programs {
                layer.copy_from(&ours.unpack(package)?, &[format!("usr/bin/{program}")])?;
            }
            let programs = layer.pack("")?;
            let layers = [Some(&*system), image.has_shell.then_some(&*shell), Some(&*programs)];
            image.assemble(layers.into_iter().flatten(), &self.architecture, out)
        };
        IMAGES.iter().map(build).collect()
    }
}

struct Image {
    name: &'static str,
    /// Pairs of a package and a program in it.
    programs: &'static [(&'static str, &'static str)],
    /// For the chart's scripts and probes. Images that face untrusted clients have no shell.
    has_shell: bool,
    user: &'static str,
    command: &'static str,
}

impl Image {
    /// Writes the image's OCI layout below `out`.
    fn assemble<'a>(
        &self,
        layers: impl Iterator<Item = &'a Path>,
        architecture: &str,
        out: &Path,
    ) -> Result<Built, Error> {
        let layout = out.join(self.name);
        fs::create_dir_all(out).map_err(Error::file(out))?;
        if layout.exists() {
            fs::remove_dir_all(&layout).map_err(Error::file(&layout))?;
        }
        // Paths are relative, because umoci and skopeo split a path at its first colon.
        let image = format!("{}:{VERSION}", self.name);
        let umoci = |arguments: &[&str]| {
            let mut command = Command::new("umoci");
            command.current_dir(out).args(arguments);
            command
        };
        run(umoci(&["init", "--layout", self.name]), "umoci init")?;
        run(umoci(&["new", "--image", &image]), "umoci new")?;
        for layer in layers {
            let mut add = umoci(&["raw", "add-layer", "--image", &image]);
            add.args(["--history.created", EPOCH]).arg(layer);
            run(add, "umoci raw add-layer")?;
        }
        let mut config = umoci(&["config", "--image", &image, "--no-history", "--created", EPOCH]);
        config.args(["--os=linux", "--architecture", architecture, "--config.user", self.user]);
        config.arg("--config.env=PATH=/usr/bin");
        config.args(self.command.split(' ').map(|word| format!("--config.cmd={word}")));
        for (label, value) in [("title", self.name), ("version", VERSION)] {
            config.arg(format!("--config.label=org.opencontainers.image.{label}={value}"));
        }
        run(config, "umoci config")?;
        run(umoci(&["gc", "--layout", self.name]), "umoci gc")?;
        let mut inspect = Command::new("skopeo");
        inspect.current_dir(out).args(["inspect", "--format={{.Digest}}", &format!("oci:{image}")]);
        let blobs = fs::read_dir(layout.join("blobs/sha256")).map_err(Error::file(&layout))?;
        let bytes = blobs.map(|blob| Ok(blob?.metadata()?.len())).sum::<Result<_, Error>>()?;
        Ok(Built { digest: output_of(inspect)?.trim().to_owned(), bytes })
    }

    /// Writes `NAME.tar` beside the layout, because many versions of Docker can't load an OCI
    /// layout.
    fn archive(&self, out: &Path) -> Result<(), Error> {
        let name = self.name;
        let _ = fs::remove_file(out.join(format!("{name}.tar")));
        let mut copy = Command::new("skopeo");
        copy.current_dir(out).args(["copy", "--quiet", &format!("oci:{name}:{VERSION}")]);
        copy.arg(format!("docker-archive:{name}.tar:localhost/{name}:{VERSION}"));
        run(copy, "skopeo copy")
    }
}

#[derive(PartialEq)]
struct Built {
    digest: String,
    /// Compressed size, as in a registry.
    bytes: u64,
}

const fn host_architecture() -> &'static str {
    if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chart_names_the_images_of_this_version() {
        let chart = include_str!("../../deploy/chart/Chart.yaml");
        assert!(chart.contains(&format!("\nversion: {VERSION}\nappVersion: \"{VERSION}\"\n")));
    }
}
