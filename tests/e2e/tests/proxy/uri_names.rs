//! URI names, such as SPIFFE IDs, in requests, `client-names` and `tls-name`.

use std::process::Command;

use hsm_e2e::{OpensslAuthority, Stack, StandaloneProxy, run, tool};

const SERVER: &str = "spiffe://example.org/server";
const CLIENT: &str = "spiffe://example.org/client";

/// The proxy is its own upstream, so each request checks both sides of a mutual handshake.
#[test]
fn both_sides_of_mutual_tls_are_identified_by_uris() {
    let [openssl, curl] = tool::require_all(["openssl", "curl"]);
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    let authority = OpensslAuthority::create(&openssl, dir);
    for (name, usage, purpose, names) in [
        ("server", "tls-server", "serverAuth", format!("--uri {SERVER} --ip 127.0.0.1")),
        ("client", "tls-client", "clientAuth", format!("--uri {CLIENT}")),
    ] {
        for command in [
            format!("key generate-asymmetric-pair ec --curve p256 --label {name} --usage {usage}"),
            format!("cert csr --key {name} {names} --out {name}.csr"),
        ] {
            run(stack.hsm_as("web").current_dir(dir).args(command.split(' '))).success();
        }
        authority.sign(name, purpose, &["-copy_extensions", "copy"]);
    }
    authority.issue("other", &format!("URI:{CLIENT}/other,DNS:example.org"), "clientAuth");

    let mut proxy = StandaloneProxy::new(dir);
    let address = proxy.tls;
    let [ca, server, client] = ["ca", "server", "client"].map(|it| dir.join(format!("{it}.crt")));
    let mut tables = format!(
        "[[site]]\nhost = '127.0.0.1'\ncert = {server:?}\nto = 'respond:200'\nbody = 'inner'\n\
         client-auth = 'require'\nclient-ca = {ca:?}\nclient-names = ['{CLIENT}']\n\
         [[site]]\nhost = 'localhost'\ncert = {:?}\nto = 'respond:404'\n",
        stack.state_dir().join("localhost.pem"),
    );
    for (name, uri, ca) in [
        ("right", SERVER, &ca),
        ("prefix", "spiffe://example.org/serve", &ca),
        ("untrusted", SERVER, &stack.ca()),
        ("pinned", SERVER, &server),
        ("pinned-other", CLIENT, &server),
    ] {
        tables += &format!(
            "[[upstream]]\nname = '{name}'\nservers = ['https://{address}']\ntls-ca = {ca:?}\n\
             tls-name = '{uri}'\nclient-cert = {client:?}\nhost-header = '127.0.0.1'\n\
             [[route]]\nsite = 'localhost'\npath = '/{name}'\nto = '{name}'\n"
        );
    }
    let engines = [0, 1].map(|replica| stack.engine_socket(replica));
    proxy.start(&engines, &stack.password_file("web"), &tables);

    let get = |path: &str| {
        run(stack.curl(&curl).arg(format!("https://localhost:{}/{path}", address.port()))).success()
    };
    for path in ["right", "pinned"] {
        assert_eq!(get(path), "inner");
    }
    for path in ["prefix", "untrusted", "pinned-other"] {
        assert!(get(path).starts_with("502"), "{path}");
    }
    let report = proxy.check().stdout;
    assert!(report.contains(&format!("is not for {CLIENT}; its URIs: {SERVER}")), "{report}");

    let mut other = Command::new(&curl);
    other.current_dir(dir).args(["-sS", "--noproxy", "*", "--cacert", "ca.crt"]);
    other.args(["--cert", "other.crt", "--key", "other.key", &format!("https://{address}/")]);
    let refused = run(&mut other);
    assert!(refused.code != Some(0) && refused.stdout.is_empty(), "{refused:?}");
    hsm_e2e::wait::eventually("the log names the reason", || {
        std::fs::read_to_string(dir.join("proxy.log")).unwrap().contains("NotValidForName")
    });
}
