//! The requirements that a test can declare: how each is checked and installed.

use std::process::{Command, Stdio};

use hsm_hosts::namespaces;
use hsm_hosts::tool::find;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::tools::{self, conda, crates, debian, multi_buffer, npm, pypi};

/// Something that a test needs and a machine may lack.
#[derive(Debug, PartialEq)]
pub(super) struct Requirement {
    /// The name in `#[ignore = "needs NAME"]`.
    pub(super) name: &'static str,
    kind: Kind,
}

#[derive(Debug, PartialEq)]
enum Kind {
    /// Packages of Debian and Ubuntu, and the programs or libraries that show they are installed.
    Programs {
        packages: &'static [&'static str],
        programs: &'static [&'static str],
    },
    /// Packages with Python modules. One Python must be able to import all modules.
    Modules {
        packages: &'static [&'static str],
        modules: &'static [&'static str],
    },
    /// The Python environment `target/pypi`.
    Pypi,
    /// The Python environment `target/pypi-kms`.
    KmsClients,
    /// A processor with AVX-512 IFMA, and Intel's multi-buffer library in `target/multi-buffer`.
    MultiBuffer,
    /// Packages of conda-forge with their versions, in `target/NAME`.
    Conda(&'static [(&'static str, &'static str)]),
    /// Packages of Debian and Ubuntu, unpacked in `target/NAME`.
    Unpacked(&'static [&'static str]),
    /// The version of the npm package with the requirement's name, in `target/NAME`.
    Npm(&'static str),
    /// The version of the crate with the requirement's name, built into `target/NAME`.
    Crate(&'static str),
    Root,
    /// Root that may create namespaces, unlike the root of most containers.
    Privileged,
    /// Mount, PID and network namespaces, if necessary inside a user namespace.
    Namespaces,
    UserNamespaces,
    /// A process may trace any other process of its user.
    Ptrace,
}

/// The requirements of the first tier.
static COMMON: [Requirement; 2] =
    [programs("curl", &["curl"], &["curl"]), programs("openssl", &["openssl"], &["openssl"])];

static SECOND_TIER: &[Requirement] = &[
    Requirement { name: "root", kind: Kind::Root },
    Requirement { name: "privileged", kind: Kind::Privileged },
    Requirement { name: "namespaces", kind: Kind::Namespaces },
    Requirement { name: "user-namespaces", kind: Kind::UserNamespaces },
    Requirement { name: "ptrace", kind: Kind::Ptrace },
    Requirement { name: "pypi", kind: Kind::Pypi },
    Requirement { name: "multi-buffer", kind: Kind::MultiBuffer },
    Requirement { name: "kms-clients", kind: Kind::KmsClients },
    Requirement {
        name: "kubernetes",
        kind: Kind::Conda(&[
            ("coredns", "1.8.4"),
            ("kubernetes-client", "1.34.3"),
            ("kubernetes-helm", "4.2.0"),
            ("kubernetes-node", "1.34.3"),
            ("kubernetes-server", "1.34.3"),
        ]),
    },
    // Debian's package is several years older, and starts a service.
    Requirement { name: "caddy", kind: Kind::Conda(&[("caddy", "2.11.2")]) },
    Requirement { name: "oauth2-proxy", kind: Kind::Conda(&[("oauth2-proxy", "7.15.1")]) },
    // Hybrid recipients need version 1.3 or later.
    Requirement { name: "age-1.3", kind: Kind::Conda(&[("age", "1.3.1")]) },
    // ML-DSA needs version 3.5 or later.
    Requirement { name: "openssl-4", kind: Kind::Conda(&[("openssl", "4.0.1")]) },
    Requirement {
        name: "opentofu",
        kind: Kind::Conda(&[
            ("opentofu", "1.11.5"),
            ("terraform-provider-aws", "6.46.0"),
            ("terraform-provider-vault", "5.9.0"),
        ]),
    },
    // Direct TLS needs version 17 or later.
    Requirement { name: "psql-18", kind: Kind::Conda(&[("postgresql", "18.6")]) },
    // The programs of `hsm_e2e::runtime`, with the libraries that a minimal system lacks.
    Requirement {
        name: "containerd",
        kind: Kind::Unpacked(&[
            "busybox-static",
            "containerd",
            "containernetworking-plugins",
            "iptables",
            "jq",
            "libip4tc2",
            "libip6tc2",
            "libjq1",
            "libonig5",
            "libxtables12",
            "runc",
        ]),
    },
    Requirement { name: "dockerd", kind: Kind::Unpacked(&["docker.io", "libdevmapper1.02.1"]) },
    // Without Buildx: the build of conda-forge reports no version, so Compose refuses it.
    Requirement { name: "docker-compose", kind: Kind::Conda(&[("docker-compose", "5.5.1")]) },
    // Debian's package depends on about 240 others.
    Requirement { name: "express", kind: Kind::Npm("5.3.0") },
    Requirement { name: "socket.io", kind: Kind::Npm("4.8.4") },
    Requirement { name: "socket.io-client", kind: Kind::Npm("4.8.4") },
    modules("django", &["python3-django", "python3-gunicorn"], &["django", "gunicorn"]),
    modules("pykcs11", &["python3-pykcs11"], &["PyKCS11"]),
    modules("python-grpc", &["python3-grpcio"], &["grpc"]),
    modules(
        "python-http",
        &["python3-requests", "python3-httpx", "python3-h2"],
        &["requests", "httpx", "h2"],
    ),
    programs("389-ds", &["389-ds-base", "ldap-utils"], &["ns-slapd", "ldapadd"]),
    programs("ab", &["apache2-utils"], &["ab"]),
    programs("age", &["age"], &["age", "age-keygen"]),
    programs(
        "ansible",
        &["ansible", "python3-boto3"],
        &["/usr/bin/ansible", "/usr/lib/python3/dist-packages/boto3/__init__.py"],
    ),
    programs("apache2", &["apache2"], &["apache2"]),
    programs("apt", &["apt"], &["apt-get"]),
    programs("aws-cli", &["awscli"], &["/usr/bin/aws"]),
    programs("certbot", &["certbot"], &["certbot"]),
    programs("chromium", &["chromium"], &["chromium"]),
    programs("cryptsetup", &["cryptsetup-bin"], &["cryptsetup"]),
    programs("docker-registry", &["docker-registry"], &["docker-registry"]),
    programs("easy-rsa", &["easy-rsa"], &["/usr/share/easy-rsa/easyrsa"]),
    programs("etcd", &["etcd-server", "etcd-client"], &["etcd", "etcdctl"]),
    programs("faketime", &["faketime"], &["faketime"]),
    programs("git", &["git"], &["git"]),
    programs("gnutls", &["gnutls-bin"], &["gnutls-cli", "p11tool", "certtool"]),
    programs("go", &["golang-go"], &["go"]),
    programs("h2load", &["nghttp2-client"], &["h2load"]),
    programs("haproxy", &["haproxy"], &["haproxy"]),
    programs("hey", &["hey"], &["hey"]),
    programs("htpasswd", &["apache2-utils"], &["htpasswd"]),
    programs("iproute2", &["iproute2"], &["ip", "ss"]),
    programs("java", &["openjdk-17-jdk-headless"], &["java", "keytool", "jarsigner"]),
    programs(
        "java-http",
        &["libhttpclient5-java", "libjetty9-extra-java", "libokhttp-java", "libtomcat10-java"],
        &[
            "/usr/share/java/httpclient5.jar",
            "/usr/share/java/jetty9-http2-client.jar",
            "/usr/share/java/okhttp.jar",
            "/usr/share/java/tomcat10-catalina.jar",
        ],
    ),
    programs("jemalloc", &["libjemalloc2"], &["libjemalloc.so.2"]),
    programs("jq", &["jq"], &["jq"]),
    programs(
        "knot",
        &["knot", "knot-dnsutils", "knot-dnssecutils"],
        &["knotd", "kdig", "keymgr", "knsupdate", "kzonecheck"],
    ),
    programs(
        "lexicon",
        &["lexicon", "python3-dnspython"],
        &["lexicon", "/usr/lib/python3/dist-packages/dns/update.py"],
    ),
    programs("libssl", &["libssl-dev"], &["libcrypto.so"]),
    programs("logrotate", &["logrotate"], &["logrotate"]),
    programs(
        "mosquitto",
        &["mosquitto", "mosquitto-clients"],
        &["mosquitto", "mosquitto_pub", "mosquitto_sub"],
    ),
    programs("nftables", &["nftables"], &["nft"]),
    programs("nginx", &["nginx"], &["nginx"]),
    programs(
        "nginx-modules",
        &[
            "libnginx-mod-http-brotli-filter",
            "libnginx-mod-http-brotli-static",
            "libnginx-mod-http-headers-more-filter",
        ],
        &[
            "/usr/lib/nginx/modules/ngx_http_brotli_filter_module.so",
            "/usr/lib/nginx/modules/ngx_http_brotli_static_module.so",
            "/usr/lib/nginx/modules/ngx_http_headers_more_filter_module.so",
        ],
    ),
    programs("nginx-stream", &["libnginx-mod-stream"], &[tools::NGINX_STREAM_MODULE]),
    programs("ngtcp2", &["ngtcp2-client"], &["gtlsclient"]),
    programs("node", &["nodejs"], &["node"]),
    programs("nss", &["libnss3-tools"], &["certutil", "modutil"]),
    programs("opensc", &["opensc"], &["pkcs11-tool"]),
    programs("openvpn", &["openvpn"], &["openvpn"]),
    programs("p11-kit", &["p11-kit", "p11-kit-modules"], &["p11-kit", "pkcs11/p11-kit-client.so"]),
    programs("pebble", &["pebble"], &["pebble", "pebble-challtestsrv"]),
    programs("pgbouncer", &["pgbouncer"], &["pgbouncer"]),
    programs("php", &["php-cli"], &["php"]),
    programs("pkcs11-engine", &["libengine-pkcs11-openssl"], &["engines-3/pkcs11.so"]),
    programs("pkcs11-provider", &["pkcs11-provider"], &["ossl-modules/pkcs11.so"]),
    programs("postgresql", &["postgresql"], &["pg_createcluster", "psql"]),
    programs("procps", &["procps"], &["ps", "pgrep"]),
    programs("promtool", &["prometheus"], &["promtool"]),
    programs("python3", &["python3"], &["python3"]),
    programs("redis", &["redis-server"], &["redis-server", "redis-cli"]),
    programs(
        "ruby-s3",
        &["ruby", "ruby-aws-sdk-s3"],
        &["/usr/bin/ruby", "/var/lib/dpkg/info/ruby-aws-sdk-s3.list"],
    ),
    programs("slapd", &["slapd", "ldap-utils"], &["slapd", "ldapsearch"]),
    // The header is for the test token, a library in front of SoftHSM.
    programs(
        "softhsm",
        &["softhsm2", "libp11-kit-dev"],
        &[
            "softhsm2-util",
            "/usr/lib/softhsm/libsofthsm2.so",
            "/usr/include/p11-kit-1/p11-kit/pkcs11.h",
        ],
    ),
    programs("sqlite3", &["sqlite3"], &["sqlite3"]),
    programs("ssh-keygen", &["openssh-client"], &["ssh-keygen"]),
    programs("sshd", &["openssh-server"], &["sshd"]),
    programs("strace", &["strace"], &["strace"]),
    programs(
        "swtpm",
        &[
            "swtpm",
            "libtpm2-pkcs11-1",
            "libtss2-tcti-swtpm0",
            "tpm2-tools",
            "tpm2-abrmd",
            "libtss2-tcti-tabrmd0",
            "dbus",
        ],
        &[
            "swtpm",
            "libtpm2_pkcs11.so.1",
            "libtss2-tcti-swtpm.so.0",
            "tpm2",
            "tpm2-abrmd",
            "libtss2-tcti-tabrmd.so.0",
            "dbus-daemon",
        ],
    ),
    programs("systemd", &["systemd"], &["systemd-analyze", "systemd-cryptenroll", "systemctl"]),
    programs("tinyproxy", &["tinyproxy-bin"], &["tinyproxy"]),
    programs("tomcat", &["tomcat10"], &["/usr/share/tomcat10/bin/catalina.sh"]),
    programs("valgrind", &["valgrind"], &["valgrind"]),
    programs("wrk", &["wrk"], &["wrk"]),
];

/// The requirements that only manual tests have, so that CI does not install them.
static MANUAL: &[Requirement] = &[
    programs(
        "crypto11",
        &["golang-go", "golang-github-thalesignite-crypto11-dev"],
        &["go", "/usr/share/gocode/src/github.com/ThalesIgnite/crypto11/aead.go"],
    ),
    Requirement { name: "dotnet", kind: Kind::Conda(&[("dotnet-sdk", "10.0.401")]) },
    programs("ffmpeg", &["ffmpeg"], &["ffmpeg"]),
    programs("firefox", &["firefox-esr"], &["firefox-esr"]),
    programs(
        "go-h2c",
        &["golang-golang-x-net-dev"],
        &["/usr/share/gocode/src/golang.org/x/net/http2/h2c/h2c.go"],
    ),
    // Neither Debian nor conda-forge has it.
    programs("fluent-bit", &[], &["fluent-bit"]),
    Requirement { name: "k6", kind: Kind::Conda(&[("k6", "1.2.3")]) },
    programs("mmdebstrap", &["mmdebstrap"], &["mmdebstrap"]),
    Requirement { name: "oha", kind: Kind::Crate("1.15.0") },
    programs("opencryptoki", &["opencryptoki"], &["pkcsslotd"]),
    // All other files have PHP's version in their names, or also come with php-cli.
    programs("php-fpm", &["php-fpm"], &["/usr/share/doc/php-fpm/copyright"]),
    Requirement { name: "traefik", kind: Kind::Conda(&[("traefik", "3.7.1")]) },
    programs("varnish", &["varnish"], &["varnishd", "varnishncsa"]),
    Requirement { name: "vault", kind: Kind::Conda(&[("vault", "2.0.1")]) },
    // Its ACME problems have `"subproblems": null`.
    Requirement { name: "vault-1.19", kind: Kind::Conda(&[("vault", "1.19.0")]) },
];

const fn programs(
    name: &'static str,
    packages: &'static [&'static str],
    programs: &'static [&'static str],
) -> Requirement {
    Requirement { name, kind: Kind::Programs { packages, programs } }
}

const fn modules(
    name: &'static str,
    packages: &'static [&'static str],
    modules: &'static [&'static str],
) -> Requirement {
    Requirement { name, kind: Kind::Modules { packages, modules } }
}

impl Requirement {
    pub(super) fn all() -> impl Iterator<Item = &'static Self> {
        Self::of_both_tiers().chain(MANUAL)
    }

    pub(super) fn of_both_tiers() -> impl Iterator<Item = &'static Self> {
        Self::common().chain(SECOND_TIER)
    }

    pub(super) fn common() -> impl Iterator<Item = &'static Self> {
        COMMON.iter()
    }

    pub(super) fn named(name: &str) -> Option<&'static Self> {
        Self::all().find(|requirement| requirement.name == name)
    }

    pub(super) fn is_met(&self, workspace: &Workspace) -> bool {
        match self.kind {
            Kind::Programs { programs, .. } => programs.iter().all(|name| find(name).is_some()),
            Kind::Modules { modules, .. } => {
                let import = format!("import {}", modules.join(", "));
                ["python3", tools::SYSTEM_PYTHON]
                    .iter()
                    .any(|python| succeeds(python, &["-c", &import]))
            }
            Kind::Pypi => pypi::is_installed(workspace.target()),
            Kind::KmsClients => pypi::kms::is_installed(workspace.target()),
            Kind::MultiBuffer => multi_buffer::is_usable(workspace.target()),
            Kind::Conda(packages) => conda::is_installed(workspace.target(), self.name, packages),
            Kind::Unpacked(packages) => {
                debian::is_unpacked(workspace.target(), self.name, packages)
            }
            Kind::Npm(version) => npm::is_installed(workspace.target(), self.name, version),
            Kind::Crate(version) => crates::is_installed(workspace.target(), self.name, version),
            Kind::Root => is_root(),
            Kind::Privileged => is_root() && namespaces::can_create(),
            Kind::Namespaces if namespaces::can_create() => true,
            Kind::Namespaces | Kind::UserNamespaces => {
                let user = ["--user", "--map-root-user"];
                let others = ["--net", "--pid", "--fork", "--mount-proc", "true"];
                succeeds("unshare", &[&user[..], &others].concat())
            }
            Kind::Ptrace => std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope")
                .map_or(true, |scope| scope.trim() == "0"),
        }
    }

    /// Whether CI may skip the tests that need it. Containers often forbid namespaces, and Debian
    /// 12 has no Python 3.12.
    pub(super) fn is_optional_in_ci(&self) -> bool {
        match self.kind {
            Kind::Privileged | Kind::Namespaces | Kind::UserNamespaces => true,
            Kind::Pypi => pypi::python().is_none(),
            Kind::MultiBuffer => !multi_buffer::is_supported(),
            Kind::Conda(_) => !conda::is_available(),
            _ => false,
        }
    }

    /// Describes what is missing, or how to get it.
    pub(super) fn advice(&self) -> String {
        match self.kind {
            Kind::Programs { packages: [], .. } => "not in PATH".into(),
            Kind::Programs { packages, .. } | Kind::Modules { packages, .. } => {
                format!("not installed (Debian: apt install {})", packages.join(" "))
            }
            Kind::Pypi => "needs Python 3.12 or later with venv, and access to PyPI".into(),
            Kind::KmsClients => "needs Python 3.11 or later with venv, and access to PyPI".into(),
            Kind::MultiBuffer => "needs a processor with AVX-512 IFMA, and root on Debian".into(),
            Kind::Conda(_) => "needs micromamba, and access to conda-forge".into(),
            Kind::Unpacked(_) => "needs root on Debian or Ubuntu".into(),
            Kind::Npm(_) => "needs Node.js 26 or later, and access to the npm registry".into(),
            Kind::Crate(_) => "`cargo install` failed".into(),
            Kind::Privileged => "needs root, outside a container or in a privileged one".into(),
            Kind::Root => "this user is not root".into(),
            Kind::Namespaces | Kind::UserNamespaces => "this user may not create them".into(),
            Kind::Ptrace => "kernel.yama.ptrace_scope is not 0".into(),
        }
    }

    /// The names that a test with this requirement may pass to `hsm_hosts::tool`.
    pub(super) fn provides(&self) -> Vec<&'static str> {
        match self.kind {
            Kind::Programs { programs, .. } => programs.to_vec(),
            Kind::Modules { modules, .. } => modules.to_vec(),
            Kind::KmsClients => vec!["pypi-kms"],
            Kind::Npm(_) => vec!["node"],
            Kind::Privileged => vec!["root", self.name],
            _ => vec![self.name],
        }
    }

    fn packages(&self) -> &'static [&'static str] {
        match self.kind {
            Kind::Programs { packages, .. } | Kind::Modules { packages, .. } => packages,
            Kind::Npm(_) if find("npm").is_none() => &["npm"],
            _ => &[],
        }
    }
}

/// Installs what is missing, as far as this user may. Failures are printed: the tests that depend
/// on them are skipped, and the others still run.
pub(super) fn install(needs: &[&Requirement], workspace: &Workspace) {
    let missing: Vec<_> = needs.iter().filter(|need| !need.is_met(workspace)).collect();
    let report = |outcome: Result<(), Error>| {
        if let Err(error) = outcome {
            println!("xtask: {error}");
        }
    };
    let packages: Vec<_> = missing.iter().flat_map(|need| need.packages()).copied().collect();
    if !packages.is_empty() && tools::may_install() {
        report(tools::install(&packages));
    }
    for need in missing {
        match need.kind {
            Kind::Pypi => report(pypi::ensure_installed(workspace.target())),
            Kind::KmsClients => report(pypi::kms::programs(workspace.target()).map(drop)),
            Kind::MultiBuffer if multi_buffer::is_supported() && tools::may_install() => {
                report(multi_buffer::unpack(workspace.target()));
            }
            Kind::Conda(packages) if conda::is_available() => {
                report(conda::install(workspace.target(), need.name, packages));
            }
            Kind::Unpacked(packages) if tools::may_install() => {
                report(debian::unpack(workspace.target(), need.name, packages));
            }
            Kind::Npm(version) => report(npm::install(workspace.target(), need.name, version)),
            Kind::Crate(version) => report(crates::install(workspace.target(), need.name, version)),
            _ => {}
        }
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn succeeds(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Programs that every system has, or that this workspace builds.
    const ASSUMED: [&str; 20] = [
        "sh", "bash", "cp", "tar", "id", "sleep", "true", "false", "timeout", "unshare", "nsenter",
        "cargo", "cc", "install", "grep", "mount", "umount", "nice", "prlimit", "env",
    ];

    #[test]
    fn every_program_that_tests_use_has_a_requirement() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut used_programs = BTreeSet::new();
        for member in ["tests", "keycore", "cli", "proxy", "certs", "loadtest", "frontends"] {
            add_programs(&root.join(member), &mut used_programs);
        }
        for expected in ["age-keygen", "openssl", "strace", "wrk"] {
            assert!(
                used_programs.contains(expected),
                "the tests moved: {expected} is not found in {used_programs:?}"
            );
        }
        for program in used_programs {
            let known = Requirement::all().any(|need| need.provides().contains(&&*program))
                || ASSUMED.contains(&&*program);
            assert!(known, "{program} is in no requirement");
        }
    }

    /// Adds the programs that sources run or look for by name. Those with a path are left out.
    fn add_programs(directory: &Path, to: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                add_programs(&path, to);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(path).unwrap();
                for call in ["tool::require(\"", "Command::new(\""] {
                    let named = text.split(call).skip(1).filter_map(|rest| rest.split('"').next());
                    to.extend(named.filter(|name| !name.contains('/')).map(str::to_owned));
                }
                let lists = text
                    .split("tool::require_all([")
                    .skip(1)
                    .filter_map(|rest| rest.split(']').next());
                let named = lists.flat_map(|list| list.split('"').skip(1).step_by(2));
                to.extend(named.map(str::to_owned));
            }
        }
    }
}
