//! Sites with their own challenge types, TSIG keys and DNS programs, against one Knot server.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use hsm_e2e::{Authority, AuthorityTools, Program, Stack, address, binary, run, tool, wait};

use super::{ProxyProcess, TIMEOUT};

/// The key `second`, as BIND's `tsig-keygen` writes it.
const BIND_KEY: &str =
    "key \"second\" {\n\talgorithm hmac-sha1;\n\tsecret \"//////////////////////////8=\";\n};\n";

/// Each zone with its ACL and its records.
const ZONES: [(&str, &str, &str); 3] = [
    ("first.test", "first", "web A 127.0.0.1\n*.x CNAME lb\n_acme-challenge.x CNAME lb\n"),
    ("sub.first.test", "second", "* CNAME lb.first.test.\n"),
    ("single.test", "program", ""),
];

/// Starts Knot with the key in `home/first.key` and [`BIND_KEY`].
fn start_knot(knotd: &Path, home: &Path, listen: SocketAddr) -> Program {
    let path = home.display();
    let mut text = format!(
        "server:\n  rundir: {path}\n  listen: 127.0.0.1@{}\ndatabase:\n  storage: {path}\n\
         log:\n- target: stderr\n  any: info\ninclude: {path}/first.key\n\
         key:\n- id: second\n  algorithm: hmac-sha1\n  secret: //////////////////////////8=\n\
         acl:\n- id: first\n  key: first\n  action: update\n\
         - id: second\n  key: second\n  action: update\n  update-owner: name\n  \
         update-owner-name: [_acme-challenge.app.sub.first.test.]\n\
         - id: program\n  address: 127.0.0.1\n  action: update\n\
         template:\n- id: default\n  storage: {path}\nzone:\n",
        listen.port()
    );
    for (zone, acl, records) in ZONES {
        let file =
            format!("$TTL 1\n@ SOA ns admin 1 1 1 600 1\n@ NS ns\nns A 127.0.0.1\n{records}");
        fs::write(home.join(format!("{zone}.zone")), file).unwrap();
        text += &format!("- domain: {zone}\n  acl: {acl}\n");
    }
    fs::write(home.join("knot.conf"), text).unwrap();
    let mut command = Command::new(knotd);
    command.arg("-c").arg(home.join("knot.conf"));
    Program::start(command.stderr(File::create(home.join("knot.log")).unwrap()))
}

/// Writes the program of a provider that stores one TXT value per name.
fn write_single_value_program(path: &Path, knsupdate: &Path, server: SocketAddr) {
    let script = format!(
        "#!/bin/sh\n{{\necho server 127.0.0.1 {}\necho zone single.test.\necho del $2 TXT\n\
         [ $1 = cleanup ] || echo add $2 1 TXT \\\"$3\\\"\necho send\n}} | {}\n",
        server.port(),
        knsupdate.display()
    );
    fs::write(path, script).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
#[ignore = "needs pebble, knot"]
fn sites_use_their_own_challenge_settings_and_check_tests_them() {
    let tools = AuthorityTools::find();
    let [knotd, kdig, keymgr, knsupdate] =
        tool::require_all(["knotd", "kdig", "keymgr", "knsupdate"]);
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let [dns] = address::free();
    let program = home.join("single-value");
    write_single_value_program(&program, &knsupdate, dns);
    let knot_key = run(Command::new(keymgr).args(["-t", "first", "hmac-sha512"])).success();
    fs::write(home.join("first.key"), knot_key).unwrap();
    fs::write(home.join("second.key"), BIND_KEY).unwrap();
    let _knot = start_knot(&knotd, home, dns);
    let soa_records = || {
        ZONES.map(|(zone, ..)| {
            let port = dns.port().to_string();
            run(Command::new(&kdig).args(["+short", "@127.0.0.1", "-p", &port, "SOA", zone])).stdout
        })
    };
    let loaded = wait::until("Knot has loaded the zones", TIMEOUT, || {
        Some(soa_records()).filter(|records| records.iter().all(|soa| soa.contains("admin")))
    });

    let stack = Stack::start();
    for (label, algorithm) in [("first", "hmac-sha512"), ("second", "hmac-sha1")] {
        let mut hsm = stack.hsm_as("web");
        hsm.args(["key", "import", "--form", "generic-secret", "--label", label, "--file"]);
        let imported = run(hsm.arg(home.join(format!("{label}.key"))));
        let setting = format!("dns-tsig-algorithm = \"{algorithm}\"");
        assert!(imported.stderr.contains(&setting), "{imported:?}");
        assert!(!imported.stderr.contains("shred"), "{imported:?}");
    }
    let mut proxy = ProxyProcess::new(home);
    let mut authority = Authority::prepare(tools, home, proxy.options());
    authority.set_resolver(dns);
    authority.start();
    let configure = |proxy: &ProxyProcess, sites: &[(&str, &str)]| {
        let state = stack.state_dir().display();
        let mut text = format!(
            "[proxy]\nlisten = ['{}']\nredirect-listen = ['{}']\nadmin-listen = '{}'\n\
             [hsm]\nengines = ['{state}/run/engine-0.sock']\nuser = 'web'\n\
             password-file = '{state}/secrets/web-password'\n{}challenge = 'dns-01'\n\
             dns-tsig-key = 'first'\ndns-tsig-algorithm = 'HMAC-SHA512'\ndns-server = '{dns}'\n\
             dns-check = false\n",
            proxy.tls,
            proxy.plain,
            proxy.admin,
            authority.settings()
        );
        for (hosts, keys) in sites {
            text += &format!(
                "[[site]]\nhost = [{hosts}]\ncert = 'acme'\nto = 'redirect:https://a.test'\n\
                 [site.acme]\n{keys}\n"
            );
        }
        fs::write(home.join("proxy.toml"), text).unwrap();
    };
    let dns_warnings = || {
        let mut check = Command::new(binary("hsm-proxy"));
        let report = run(check.arg("check").arg("--config").arg(home.join("proxy.toml"))).success();
        report.lines().filter(|line| line.contains("dns-")).collect::<Vec<_>>().join("\n")
    };

    let second = "dns-tsig-key = 'second'\ndns-tsig-algorithm = 'hmac-sha1'";
    let wrong_secret = format!("{second}\ndns-tsig-name = 'first'").replace("sha1", "sha512");
    configure(
        &proxy,
        &[
            ("'a.first.test'", "dns-tsig-key = 'lost'"),
            ("'b.first.test'", &wrong_secret),
            ("'c.first.test'", "dns-tsig-name = 'unknown'"),
            ("'forbidden.sub.first.test'", second),
        ],
    );
    let warnings = dns_warnings();
    for expected in [
        "no key labelled lost",
        "_acme-challenge.b.first.test: BADSIG",
        "_acme-challenge.c.first.test: BADKEY",
        "did not update _acme-challenge.forbidden.sub.first.test",
    ] {
        assert!(warnings.contains(expected), "{expected}: {warnings}");
    }

    let sequential = format!("dns-program = {program:?}\ndns-sequential = true");
    configure(
        &proxy,
        &[
            ("'first.test', '*.first.test', 'x.first.test'", ""),
            ("'web.first.test'", "challenge = 'http-01'"),
            ("'app.sub.first.test'", second),
            ("'single.test', '*.single.test'", &sequential),
        ],
    );
    assert_eq!(dns_warnings(), "");
    assert_eq!(soa_records(), loaded, "check changed a zone");
    proxy.start();
    let root = authority.root();
    for host in ["x.first.test", "web.first.test", "app.sub.first.test", "any.single.test"] {
        wait::until(host, TIMEOUT, || {
            (run(&mut proxy.curl(host, &root)).code == Some(0)).then_some(())
        });
    }
    let pebble_log = fs::read_to_string(home.join("pebble.log")).unwrap();
    assert!(pebble_log.contains("validate w/ HTTP: http://web.first.test"), "{pebble_log}");
}
