//! Runs nginx with a configuration, and the proxy with its import, in front of the same upstreams.

use std::process::Command;

use hsm_e2e::{Program, ProxyProcess, address, binary, run, tool};
use tempfile::TempDir;

use super::generator::Vocabulary;
use crate::testbed::{self, Client, Echo, Observation, Request, Role, Testbed, USERS, Version};

pub(super) struct Pair {
    /// The clients of nginx and of the proxy.
    pub(super) clients: [Client; 2],
    servers: [Echo; 3],
    _nginx: Program,
    _proxy: ProxyProcess,
    _directory: TempDir,
}

impl Pair {
    /// Starts both servers. `template` is the content of nginx's `http` block. If it has the
    /// address `{plain}`, the clients use plain HTTP.
    pub(super) fn start(testbed: &Testbed, vocabulary: &Vocabulary, template: &str) -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path();
        testbed::write_files(directory, &vocabulary.files);
        for (link, target) in &vocabulary.links {
            std::os::unix::fs::symlink(target, directory.join(link)).unwrap();
        }
        std::fs::write(directory.join("users"), USERS).unwrap();
        let roles =
            [("a", Role::Application), ("b", Role::Application), ("auth", Role::AuthService)];
        let servers = roles.map(|(name, role)| Echo::start(name, role));
        let [listen, closed, plain, our_plain] = address::free();
        let mut http = template
            .replace("{listen}", &listen.to_string())
            .replace("{plain}", &plain.to_string())
            .replace("{closed}", &closed.to_string())
            .replace("{dir}", directory.to_str().unwrap());
        for server in &servers {
            http = http.replace(&format!("{{{}}}", server.name), &server.address.to_string());
        }
        let [certificate, key] = [&testbed.certificate, &testbed.key].map(|path| path.display());
        let http = format!("ssl_certificate {certificate}; ssl_certificate_key {key};\n{http}");
        let nginx = hsm_e2e::nginx(&tool::require("nginx"), directory, &http, listen);

        let file = directory.join("nginx.conf");
        let imported = run(Command::new(binary("hsm-proxy")).args(["import", "nginx"]).arg(file));
        // With any other code, a part of the configuration is refused or missing.
        assert!(matches!(imported.code, Some(0 | 2)), "{}\n{template}", imported.stderr);
        let mut config =
            imported.stdout.replace(&plain.to_string(), &our_plain.to_string()).parse().unwrap();
        testbed::set(&mut config, "proxy", "http3", true);
        let proxy = testbed.proxy(directory, config);

        let clients = if template.contains("{plain}") {
            [plain, our_plain].map(|address| testbed.client(address).without_tls())
        } else {
            [listen, proxy.address].map(|address| testbed.client(address))
        };
        Self { clients, servers, _nginx: nginx, _proxy: proxy, _directory: temporary }
    }

    /// Sends a request to both, and returns the observations of nginx and the proxy.
    pub(super) fn observe(&mut self, request: &Request) -> [Observation; 2] {
        let mut for_nginx = request.clone();
        if request.version == Version::Http3 {
            for_nginx.version = Version::Http2;
        }
        let [nginx, ours] = &mut self.clients;
        [
            Observation::new(nginx, &self.servers, &for_nginx),
            Observation::new(ours, &self.servers, request),
        ]
    }
}
