//! Moves a site from nginx to the proxy by the commands in docs/from-nginx.md, while clients
//! connect all the time.

mod report;
mod servers;
mod unusual_input;

use std::path::Path;
use std::process::Command;

use hsm_e2e::front::configuration;
use hsm_e2e::{Stack, binary, run, self_signed, tool};

/// Runs in a private network namespace. A client sends requests continuously, each on a new
/// connection.
const MIGRATION_SCRIPT: &str = r#"
set -eu
cd "$1"
await() { until eval "$1"; do sleep 0.05; done; }
listens() { ss -Hltnp "sport = :$1" | grep -q "$2"; }
ip link set lo up
ip link add inside type veth peer name outside
unshare --net sleep 120 & client_pid=$!
await '[ "$(readlink /proc/$client_pid/ns/net)" != "$(readlink /proc/$$/ns/net)" ]'
ip link set outside netns $client_pid
ip addr add 192.0.2.1/24 dev inside
ip link set inside up
client="nsenter --net --target $client_pid"
$client ip addr add 192.0.2.2/24 dev outside
$client ip link set outside up
$client ip link set lo up

nginx -c "$1/nginx.conf"
"$2" run --config proxy.toml &
await 'listens 8443 hsm-proxy'
get() {
  $client curl -sSk --max-time 20 --resolve localhost:443:192.0.2.1 https://localhost/ 2>&1 ||
    echo failed
}
while [ ! -e done ]; do get; done >answers &
request_loop=$!
await 'grep -q nginx answers'

. ./redirect.sh
await 'grep -q proxy answers'
cp nginx-later.conf nginx.conf
nginx -c "$1/nginx.conf" -s reload
await '! listens 443 nginx'
cp proxy-later.toml proxy.toml
await 'listens 443 hsm-proxy'
. ./accept.sh
await '[ -z "$(ss -Htn "sport = :8443")" ]'
. ./delete.sh
[ "$(get)" = proxy ]
touch done
wait $request_loop
"#;

#[test]
#[ignore = "needs namespaces, nginx, nftables, iproute2"]
fn a_site_moves_over_and_no_client_notices() {
    let [.., openssl] = tool::require_all(["nginx", "nft", "ip", "ss", "curl", "openssl"]);
    let mut network = in_new_namespaces().expect("permission to create a network namespace");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    write_documented_commands(dir);
    let (key, certificate) = self_signed(&openssl, dir, "localhost");
    let nginx = |site: &str| {
        format!(
            "user root; worker_processes 1; pid {dir}/nginx.pid; error_log {dir}/nginx.log; \
             events {{}}\n\
             http {{ access_log off; {site}\n\
             server {{ listen 127.0.0.1:3000; location / {{ return 200 \"proxy\\n\"; }} }} }}\n",
            dir = dir.display()
        )
    };
    let site = format!(
        "server {{ listen 443 ssl; ssl_certificate {}; ssl_certificate_key {}; \
         location / {{ return 200 \"nginx\\n\"; }} }}",
        certificate.display(),
        key.display()
    );
    std::fs::write(dir.join("nginx.conf"), nginx(&site)).unwrap();
    std::fs::write(dir.join("nginx-later.conf"), nginx("")).unwrap();
    let proxy_certificate = stack.state_dir().join("localhost.pem");
    let proxy = configuration(
        &stack,
        &proxy_certificate,
        "0.0.0.0:8443".parse().unwrap(),
        "http://127.0.0.1:3000",
    );
    std::fs::write(dir.join("proxy.toml"), &proxy).unwrap();
    let both = proxy.replace("\"0.0.0.0:8443\"", "\"0.0.0.0:443\", \"0.0.0.0:8443\"");
    std::fs::write(dir.join("proxy-later.toml"), both).unwrap();

    network
        .args(["timeout", "100", "bash", "-c", MIGRATION_SCRIPT, "move"])
        .arg(dir)
        .arg(binary("hsm-proxy"));
    let finished = run(&mut network);
    let answers = std::fs::read_to_string(dir.join("answers")).unwrap_or_default();
    assert_eq!(finished.code, Some(0), "{}{}\n{answers}", finished.stdout, finished.stderr);
    let mut servers: Vec<&str> = answers.lines().collect();
    servers.dedup();
    assert_eq!(servers, ["nginx", "proxy"]);
}

/// Writes the commands of docs/from-nginx.md to script files.
fn write_documented_commands(dir: &Path) {
    let page = crate::testbed::read_page("from-nginx.md");
    let shown: Vec<&str> =
        page.lines().filter_map(|line| line.trim().strip_prefix("# nft ")).collect();
    assert_eq!(shown.len(), 4, "{shown:?}");
    std::fs::write(dir.join("redirect.sh"), format!("nft {}\n", shown.join("\nnft "))).unwrap();
    for (file, command) in [
        ("accept.sh", "nft insert rule inet move in accept"),
        ("delete.sh", "nft delete table inet move"),
    ] {
        assert!(page.contains(&format!("`{command}`")), "{command}");
        std::fs::write(dir.join(file), command).unwrap();
    }
}

/// Returns a wrapper command that runs a program in new network and PID namespaces, so that all its
/// processes exit with it.
fn in_new_namespaces() -> Option<Command> {
    const NETWORK: [&str; 5] = ["--net", "--pid", "--fork", "--mount-proc", "--kill-child"];
    let variants: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];
    variants.into_iter().find_map(|flags| {
        let network = || {
            let mut command = Command::new("unshare");
            command.args(NETWORK).args(flags);
            command
        };
        network().arg("true").output().is_ok_and(|output| output.status.success()).then(network)
    })
}
