//! The packages and their contents.

use super::files;
use super::revision::Revision;
use crate::cargo::{CONTROLLER, LIBRARY, artifact_name};
use crate::error::Error;

/// The maintainer of every package. The committer would not do: GitHub commits the merges that are
/// made on its website.
pub(super) const MAINTAINER: &str =
    "hsm-proxy maintainers <maintainers@users.noreply.hsmproxy.example>";

pub(super) struct Package {
    pub(super) name: &'static str,
    pub(super) summary: &'static str,
    /// The description, in lines of at most 78 columns.
    pub(super) description: &'static str,
    /// The crates whose programs it holds.
    pub(super) crates: &'static [&'static str],
    /// Files of docs/systemd. A package with units has its users and directories in
    /// deploy/packaging/NAME.
    pub(super) units: &'static [&'static str],
    /// Empty directories in /etc, for the administrator's configuration.
    pub(super) configuration: &'static [&'static str],
    pub(super) samples: &'static [&'static str],
    pub(super) recommends: &'static [&'static str],
    /// Versions of a library that it uses if one is installed: Debian's package, and its file.
    pub(super) suggests: &'static [(&'static str, &'static str)],
}

pub(super) const ALL: &[Package] = &[
    Package {
        name: "hsm-proxy",
        summary: "Reverse proxy that terminates TLS without a private key",
        description: "It serves HTTP/1.1 and HTTP/2 in front of web servers. Each handshake is\n\
                      signed by an HSM engine, on this machine or on another.",
        crates: &["hsm-proxy"],
        units: &[
            "hsm-proxy.socket",
            "hsm-proxy.service",
            "hsm-acme-dns.socket",
            "hsm-acme-dns@.service",
            "hsm-certificate@.path",
            "hsm-certificate@.service",
        ],
        configuration: &["hsm-proxy"],
        samples: &[
            "docs/samples/hsm-proxy.toml",
            "docs/samples/hsm-proxy-complete.toml",
            "docs/prometheus/alerts.yml",
            "docs/prometheus/dashboard.json",
        ],
        recommends: &["hsm-engine", "hsm-tools", "ca-certificates", "logrotate"],
        suggests: &[],
    },
    Package {
        name: "hsm-engine",
        summary: "Software HSM that keeps keys and records their use",
        description: "Engines run as replicas over one sealed store, and use its keys for clients\n\
                      that are allowed to. hsm-store-link joins those of several machines,\n\
                      and hsm-device-link connects them to hardware HSMs, TPMs and AWS KMS.",
        crates: &["hsm-engine", "hsm-store-link", "hsm-device-link"],
        units: &[
            "hsm-engine.service",
            "hsm-store-link.service",
            "hsm-etcd.service",
            "hsm-device-link@.service",
        ],
        configuration: &["hsm-engine", "hsm-store-link", "hsm-device-link"],
        samples: &[
            "keycore/daemon/engine.sample.toml",
            "keycore/store-link/link.sample.toml",
            "keycore/device-link/device.sample.toml",
        ],
        recommends: &["hsm-tools"],
        suggests: &[
            ("libcrypto-mb11", "libcrypto_mb.so.11"),
            ("libcrypto-mb12", "libcrypto_mb.so.13"),
        ],
    },
    Package {
        name: "hsm-tools",
        summary: "Command line and load test for HSM engines",
        description: "The program hsm sets up a first site, and manages users, keys, certificates\n\
                      and backups. hsm-loadtest makes TLS handshakes under load.",
        crates: &["hsm-cli", "hsm-loadtest"],
        units: &[],
        configuration: &[],
        samples: &[],
        recommends: &[],
        suggests: &[],
    },
    Package {
        name: "libhsm-pkcs11",
        summary: "PKCS#11 module for the keys in HSM engines",
        description: "It lets OpenSSL, nginx, OpenSSH, Java and other programs use keys that\n\
                      never leave the engines.",
        crates: &[LIBRARY],
        units: &[],
        configuration: &["hsm"],
        samples: &["deploy/packaging/libhsm-pkcs11/pkcs11.toml"],
        recommends: &["hsm-tools"],
        suggests: &[],
    },
    Package {
        name: "hsm-kms",
        summary: "Key management service on HSM engines",
        description: "It serves the APIs of AWS KMS, of its external key stores and of Vault\n\
                      Transit, with keys that stay in the engines.",
        crates: &["hsm-kms"],
        units: &["hsm-kms.service"],
        configuration: &["hsm-kms"],
        samples: &["frontends/kms/hsm-kms.sample.toml", "docs/prometheus/alerts.yml"],
        recommends: &["hsm-tools"],
        suggests: &[],
    },
    Package {
        name: "hsm-gateway",
        summary: "Kubernetes Gateway API controller for hsm-proxy",
        description: "It configures proxies from Gateway, HTTPRoute and GRPCRoute objects, with\n\
                      keys that stay in the engines. The Helm chart runs it in a container.",
        crates: &[CONTROLLER],
        units: &[],
        configuration: &[],
        samples: &["gateway/hsm-gateway.sample.toml"],
        recommends: &[],
        suggests: &[],
    },
];

impl Package {
    /// The file names of its programs and libraries.
    pub(super) fn binaries(&self) -> impl Iterator<Item = &'static str> {
        self.crates.iter().copied().map(artifact_name)
    }

    /// Returns a maintainer script from deploy/packaging/ for dpkg or rpm. It does nothing unless
    /// the shell `condition` holds.
    pub(super) fn script(
        &self,
        revision: &Revision,
        file: &str,
        condition: &str,
    ) -> Result<String, Error> {
        let name = self.name;
        let units = self.units.join(" ");
        let body = files::read(&revision.packaging(file))?;
        Ok(format!("set -e\n{condition} || exit 0\npackage={name}\nunits='{units}'\n\n{body}"))
    }
}

/// The crates of all packages.
pub(super) fn crates() -> impl Iterator<Item = &'static str> {
    ALL.iter().flat_map(|package| package.crates).copied()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::{Path, PathBuf};

    use super::*;

    fn source(path: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
    }

    #[test]
    fn every_unit_and_every_shipped_crate_is_in_a_package() {
        let mut units: Vec<_> =
            ALL.iter().flat_map(|package| package.units).map(PathBuf::from).collect();
        units.sort();
        let mut shipped = files::list_recursively(&source("docs/systemd")).unwrap();
        // Drop-ins are for the units of other packages, and come with the manual.
        shipped.retain(|path| !path.starts_with("drop-ins"));
        assert_eq!(units, shipped);
        assert_eq!(crates().collect::<BTreeSet<_>>(), crate::release::PACKAGES.into());
        // Samples are installed under their file names.
        for Package { name, samples, .. } in ALL {
            let names: BTreeSet<_> =
                samples.iter().map(|path| Path::new(path).file_name()).collect();
            assert_eq!(names.len(), samples.len(), "{name}");
        }
        for sample in ALL.iter().flat_map(|package| package.samples) {
            assert!(source(sample).is_file(), "{sample}");
        }
    }

    #[test]
    fn a_package_creates_the_users_and_groups_of_its_units() {
        for package in ALL {
            for unit in package.units {
                let users = source(&format!("deploy/packaging/{}/sysusers.conf", package.name));
                let users = files::read(&users).unwrap();
                let declares = |kind, name: &str| users.contains(&format!("{kind} {name} -"));
                let text = files::read(&source("docs/systemd").join(unit)).unwrap();
                let is_dynamic = text.lines().any(|line| line == "DynamicUser=yes");
                for line in text.lines() {
                    let is_declared = match line.split_once('=') {
                        Some(("User", user)) => is_dynamic || declares('u', user),
                        Some(("Group" | "SupplementaryGroups", group)) => {
                            declares('u', group) || declares('g', group)
                        }
                        _ => true,
                    };
                    assert!(is_declared, "{unit}: {line}");
                }
            }
        }
    }
}
