//! Operators without a CA can create all cluster certificates with `hsm`. A remote proxy then uses
//! them, and keeps serving when an engine dies.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use hsm_e2e::{
    CommandOutput, Installation, InstallationOptions, Program, Upstream, address, binary, run, tool,
};

/// Creates the trust anchor, the cluster's certificate and a client's, with the commands of
/// docs/cluster.md.
fn issue_cluster_certificates(installation: &Installation) {
    issue_with(installation, &[], &[]);
}

fn issue_with(installation: &Installation, anchor_options: &[&str], csr_options: &[&str]) {
    installation.initialize();
    let anchor = ["cert", "trust-anchor", "--cn", "HSM CA", "--out", "ca.crt"];
    installation.as_user("ca", &[&anchor, anchor_options].concat()).success();
    let csr = ["cluster", "csr", "--dns", "localhost", "--out", "cluster.csr"];
    installation.as_user("alice", &[&csr, csr_options].concat()).success();
    let issuer = ["--issuer", "ca.crt", "--issuer-key", "trust-anchor"];
    let cluster =
        ["cert", "issue", "--csr", "cluster.csr", "--days", "365", "--out", "cluster.crt"];
    installation.as_user("ca", &[&cluster[..], &issuer].concat()).success();
    let set = "cluster set-certificate --signed-certificate cluster.crt --trust-anchor ca.crt";
    installation.as_user("alice", set).success();
    // This step runs on the client's machine, so it must not need an engine.
    let request = [
        "cert",
        "client-request",
        "--cn",
        "proxy-1",
        "--key-out",
        "client.key",
        "--out",
        "client.csr",
    ];
    run(&mut installation.command(&binary("hsm"), &request)).success();
    let client =
        ["cert", "issue-client", "--csr", "client.csr", "--days", "30", "--out", "client.crt"];
    installation.as_user("ca", &[&client[..], &issuer].concat()).success();
}

/// Runs `hsm` as the user web over the network.
fn run_remote(installation: &Installation, arguments: &[&str]) -> CommandOutput {
    let [first, second] = installation.addresses();
    let engines = ["--engine", &first, "--engine", &second];
    let files =
        ["--tls-ca", "ca.crt", "--tls-certificate", "client.crt", "--tls-key", "client.key"];
    let user = ["--user", "web", "--password-file", "web"];
    run(&mut installation
        .command(&binary("hsm"), &[&engines[..], &files, &user, arguments].concat()))
}

#[test]
fn hsm_issues_all_cluster_certificates_and_a_remote_client_signs() {
    let installation =
        Installation::start(InstallationOptions { ports: true, ..InstallationOptions::default() });
    // OpenSSL 3.0 lacks ML-DSA.
    issue_with(&installation, &["--curve", "p384"], &["--key-type", "p384"]);
    let mode = fs::metadata(installation.path("client.key")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let key = ["key", "generate-asymmetric-pair", "ec", "--curve", "p256", "--label", "remote"];
    run_remote(&installation, &key).success();
    fs::write(installation.path("text"), "text").unwrap();
    let sign = ["crypto", "sign", "--key", "remote", "--data-file", "text", "--out", "signature"];
    run_remote(&installation, &sign).success();
    run_remote(&installation, &["key", "public", "remote", "--out", "remote.pub"]).success();

    // An existing key or request is not replaced. Not even `--force` replaces the key.
    let before = fs::read(installation.path("client.key")).unwrap();
    let overwrite = [
        "cert",
        "client-request",
        "--cn",
        "x",
        "--key-out",
        "client.key",
        "--out",
        "client.csr",
        "--force",
    ];
    for (arguments, expected) in [
        (&overwrite[..8], "client.csr exists already"),
        (&overwrite[..], "a file that may contain a secret is never replaced"),
    ] {
        let refused = run(&mut installation.command(&binary("hsm"), arguments));
        assert_eq!(refused.code, Some(73));
        assert!(refused.stderr.contains(expected), "{}", refused.stderr);
    }
    assert_eq!(fs::read(installation.path("client.key")).unwrap(), before);

    let openssl = tool::require("openssl");
    let openssl = |arguments: &[&str]| run(&mut installation.command(&openssl, arguments));
    for (purpose, certificate) in [("sslserver", "cluster.crt"), ("sslclient", "client.crt")] {
        let verify =
            ["verify", "-x509_strict", "-purpose", purpose, "-CAfile", "ca.crt", certificate];
        assert_eq!(openssl(&verify).success().trim(), format!("{certificate}: OK"));
    }
    let other = openssl(&["verify", "-purpose", "sslserver", "-CAfile", "ca.crt", "client.crt"]);
    assert_ne!(other.code, Some(0), "a client certificate is not valid for a server");
    let anchor = openssl(&["x509", "-in", "ca.crt", "-noout", "-text"]).success();
    assert!(
        anchor.contains("CA:TRUE, pathlen:0")
            && anchor.contains("X509v3 Basic Constraints: critical")
    );
    let verify = ["dgst", "-sha256", "-verify", "remote.pub", "-signature", "signature", "text"];
    openssl(&verify).success();
}

#[test]
fn clients_of_both_anchors_connect_until_the_previous_one_is_dropped() {
    let installation =
        Installation::start(InstallationOptions { ports: true, ..InstallationOptions::default() });
    issue_with(&installation, &["--curve", "p256"], &["--key-type", "p256"]);
    let issuer = "--issuer ca-2.crt --issuer-key anchor-2";
    let set = "cluster set-certificate --signed-certificate 2.crt --trust-anchor ca-2.crt";
    for (user, line) in [
        ("ca", "cert trust-anchor --label anchor-2 --cn Second --out ca-2.crt"),
        ("alice", "cluster csr --dns localhost --out 2.csr"),
        ("ca", &format!("cert issue --csr 2.csr {issuer} --out 2.crt")),
        ("alice", &format!("{set} --keep-previous")),
        ("ca", "cert client-request --cn p --key-type ml-dsa-87 --key-out new.key --out new.csr"),
        ("ca", &format!("cert issue-client --csr new.csr {issuer} --out new.crt")),
    ] {
        installation.as_user(user, line).success();
    }
    let both = ["ca.crt", "ca-2.crt"].map(|name| fs::read(installation.path(name)).unwrap());
    fs::write(installation.path("both.crt"), both.concat()).unwrap();
    let connects = |engine: &str, ca: &str, client: &str| {
        let line = format!(
            "--engine {engine} --tls-ca {ca}.crt --tls-certificate {client}.crt \
             --tls-key {client}.key --timeout 5 cluster info"
        );
        let arguments: Vec<_> = line.split(' ').collect();
        run(&mut installation.command(&binary("hsm"), &arguments)).code == Some(0)
    };
    let clients = [("ca", "client"), ("both", "client"), ("both", "new"), ("ca-2", "new")];
    for (expected, is_dropped) in [([true; 4], true), ([false, false, true, true], false)] {
        for engine in installation.addresses() {
            hsm_e2e::wait::eventually("the engine has applied it", || {
                clients.map(|(ca, client)| connects(&engine, ca, client)) == expected
            });
        }
        let check = ["check", "--config", "engine.toml"];
        let report = run(&mut installation.command(&binary("hsm-engine"), &check)).success();
        assert_eq!(report.contains("the previous trust anchor (p256)"), expected[0], "{report}");
        // Once dropped, it is an ordinary CA.
        assert_eq!(report.contains("the CA key trust-anchor"), !expected[0], "{report}");
        let output = installation.as_user("alice", set);
        let note = "NO LONGER accept the clients of the trust anchor CN=HSM CA";
        assert_eq!(output.stderr.contains(note), is_dropped, "{output:?}");
        output.success();
    }
}

#[test]
fn a_renewed_ca_is_interchangeable_with_the_old_one() {
    let installation =
        Installation::start(InstallationOptions { ports: true, ..InstallationOptions::default() });
    issue_cluster_certificates(&installation);
    let renew = "cert ca-init --key trust-anchor --path-length 0 --out new-ca.crt --cn";
    let renew: Vec<_> = renew.split(' ').chain(["HSM CA"]).collect();
    installation.as_user("ca", &renew).success();
    let set = "cluster set-certificate --signed-certificate cluster.crt --trust-anchor new-ca.crt";
    installation.as_user("alice", set).success();
    run_remote(&installation, &["key", "list"]).success();
    fs::rename(installation.path("new-ca.crt"), installation.path("ca.crt")).unwrap();
    run_remote(&installation, &["key", "list"]).success();
}

/// Creates a site's key, issues its certificate from another CA, and configures a proxy with the
/// TCP addresses of the engines.
fn configure_proxy(installation: &Installation, upstream: &Upstream, address: SocketAddr) {
    let ec = ["key", "generate-asymmetric-pair", "ec", "--curve", "p256"];
    installation.as_user("ca", &[&ec[..], &["--label", "root"]].concat()).success();
    installation.as_user("ca", "cert ca-init --key root --cn Root --out ca.pem").success();
    installation
        .as_user("web", &[&ec[..], &["--label", "www", "--usage", "tls-server"]].concat())
        .success();
    installation.as_user("web", "cert csr --key www --dns localhost --out www.csr").success();
    let issue = ["cert", "issue", "--csr", "www.csr", "--issuer", "ca.pem", "--issuer-key", "root"];
    installation.as_user("ca", &[&issue[..], &["--out", "www.pem"]].concat()).success();
    let [first, second] = installation.addresses();
    let root = installation.path("");
    let root = root.display();
    let configuration = format!(
        "[proxy]\nlisten = [\"{address}\"]\n[hsm]\nengines = [\"{first}\", \"{second}\"]\n\
         user = \"web\"\npassword-file = \"{root}/web\"\ntls-ca = \"{root}/ca.crt\"\n\
         tls-certificate = \"{root}/client.crt\"\ntls-key = \"{root}/client.key\"\n\
         [[site]]\nhost = \"localhost\"\ncert = \"{root}/www.pem\"\nto = \"{}\"\n",
        upstream.url()
    );
    fs::write(installation.path("proxy.toml"), configuration).unwrap();
}

#[test]
fn a_proxy_over_two_tcp_engines_loses_no_handshake_when_one_is_killed() {
    let installation =
        Installation::start(InstallationOptions { ports: true, ..InstallationOptions::default() });
    issue_cluster_certificates(&installation);
    let upstream = Upstream::start();
    let [address] = address::free();
    configure_proxy(&installation, &upstream, address);
    let check = installation
        .command(&binary("hsm-proxy"), &["check", "--config", "proxy.toml"])
        .output()
        .unwrap();
    assert!(check.status.success(), "{check:?}");
    let mut proxy = installation.command(&binary("hsm-proxy"), &["run", "--config", "proxy.toml"]);
    let _proxy = Program::start(proxy.stdin(Stdio::null()));
    address::await_port("the proxy", address);

    // The drill fails if any handshake fails, or if the engine was not killed.
    for victim in ["0", "1"] {
        let connect = address.to_string();
        let drill = ["drill", "--connect", &connect, "--state-dir", ".", "--concurrency", "32"];
        let kill_args = ["--kill", victim, "--at", "50%", "--count", "1000"];
        let limits = ["--max-latency", "5s", "--max-restart", "30s"];
        let report = run(&mut installation
            .command(&binary("hsm-loadtest"), &[&drill[..], &kill_args, &limits].concat()));
        println!("{}{}", report.stdout, report.stderr);
        report.success();
    }
}
