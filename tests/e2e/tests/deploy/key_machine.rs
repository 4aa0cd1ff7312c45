//! Follows the guide to a key machine and its web machines, each with its own systemd.
//!
//! The key machine has its own network. The web machines share one, so the second gets other ports.

use hsm_e2e::{CommandOutput, KeyInventory, Machine, tool, wait};
use serde_json::{Value, json};

use crate::acme::{LogOnFailure, await_success, start_ca};
use crate::recovery::{BACKUP_PAGE, RESTORE_COMMAND, TYPED, save};
use crate::setup::{
    ANSWERS, ENGINE, PROXY, SETUP, assert_fails, assert_served, await_served, documented_answers,
    machine, read, self_signed, write,
};

const PAGE: &str = concat!(
    include_str!("../../../../docs/key-machine.md"),
    include_str!("../../../../docs/key-cluster.md"),
    include_str!("../../../../docs/key-recovery.md"),
    include_str!("../../../../docs/key-machine-reference.md"),
);
const KEY_ANSWERS: &str = "/etc/key-machine.toml";
const ENGINES_ONLY: &str = "hsm setup --timeout 100 --engines-only --answers /etc/key-machine.toml";
const OWN_CA: &str = "/etc/hsm-proxy/ca.pem";
const SITE: &str = "www.example.org:443";

/// The options with which `hsm` uses a copy of web1's files.
const STOLEN: &str = "--engine tcp://keys.example.org:2223 --engine tcp://keys.example.org:2224 \
    --tls-name hsm.internal --tls-ca /root/stolen/trust-anchor.pem \
    --tls-certificate /root/stolen/client.pem --tls-key /root/stolen/client.key \
    --user web --peer";

/// Boots a machine without the proxy, which `web` reaches as keys.example.org.
pub(crate) fn boot_key_machine(web: &Machine) -> Machine {
    let keys = Machine::boot();
    keys.run("cd target/release; install -t /usr/local/bin hsm hsm-engine").success();
    connect(web, &keys);
    keys
}

fn connect(web: &Machine, keys: &Machine) {
    web.connect("192.0.2.1/24", keys, "192.0.2.7/24");
    web.run("echo 192.0.2.7 keys.example.org >>/etc/hosts").success();
    let (_, answers) = PAGE.split_once(&format!("```toml\n# {KEY_ANSWERS}\n")).unwrap();
    let answers = answers.split_once("```").unwrap().0;
    write(keys, KEY_ANSWERS, &format!("{answers}ca-password-file = '/root/hsm-ca.password'\n"));
}

/// Gives a machine the programs and the engines' unit, as the proxy's package and those that it
/// recommends do.
fn install_web_machine(web: &Machine) {
    let folder = web.run("cat /etc/machine-folder").success();
    let unit = format!("cp docs/systemd/hsm-engine.service {}/units", folder.trim());
    web.run("cd target/release; install -t /usr/local/bin hsm hsm-engine hsm-proxy").success();
    web.run(&format!("{unit} && systemctl daemon-reload")).success();
}

pub(crate) fn copy(from: &Machine, files: &str, to: &Machine) {
    write(to, "/etc/copy.txt", &from.run(&format!("tar -Pc {files} | base64")).success());
    to.run("base64 -d /etc/copy.txt | tar -Px && rm /etc/copy.txt").success();
}

/// Runs the commands below `heading` on the machines that their prompts name. `answers` has a part
/// of each question, and the reply. Returns the output.
pub(crate) fn follow(
    heading: &str,
    machines: &[(&str, &Machine)],
    answers: &[(&str, &str)],
) -> String {
    let (_, section) = PAGE.split_once(&format!("\n{heading}\n")).unwrap();
    let block = section.split_once("```console\n").unwrap().1.split_once("```").unwrap().0;
    follow_block(block, machines, answers)
}

pub(crate) fn follow_block(
    block: &str,
    machines: &[(&str, &Machine)],
    answers: &[(&str, &str)],
) -> String {
    let named = |name: &str| machines.iter().find(|it| it.0 == name).unwrap().1;
    let mut transcript = String::new();
    for (name, line) in block.lines().map(|line| line.trim_start().split_once("# ").unwrap()) {
        let machine = named(name);
        let mut line = line.replace("hsm-….age", "backup.age");
        if let Some((copied, rest)) = line.strip_prefix("scp ").and_then(|it| it.split_once(": &&"))
        {
            let (file, to) = copied.split_once(' ').unwrap();
            copy(machine, file, named(to));
            line = rest.to_owned();
        }
        let output = machine.run_with_answers(&line, answers);
        println!("{name}# {line}\n{}", output.stdout);
        assert_eq!(output.code, Some(0), "{}", machine.log());
        transcript += &output.stdout;
    }
    transcript
}

#[track_caller]
pub(crate) fn data(output: CommandOutput) -> Value {
    println!("{}", output.stderr);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.json()["data"].take()
}

/// Adds a web machine, and gives it its join file.
pub(crate) fn add_proxy(keys: &Machine, name: &str, web: &Machine) {
    data(keys.run(&format!("hsm --output json setup --add-proxy {name} --out {name}.join")));
    copy(keys, &format!("{name}.join"), web);
}

fn visit(port: u16) -> String {
    format!("curl -fsS --cacert root https://www.example.org:{port}/ -o /dev/null")
}

/// Makes full handshakes with wrk on these ports during `disturbance`, and fails if one is lost.
fn assert_no_loss(web: &Machine, ports: &[u16], disturbance: impl FnOnce()) {
    for port in ports {
        let wrk = format!(
            "wrk -t 1 -c 2 -d 600s --timeout 30s -H 'Connection: close' \
             https://www.example.org:{port}/"
        );
        web.run(&format!("setsid {wrk} >wrk-{port}.txt 2>&1 & echo $! >wrk-{port}.pid")).success();
    }
    disturbance();
    for port in ports {
        let stop = format!("kill -INT $(cat wrk-{port}.pid)");
        web.run(&format!("{stop} && tail -s 0.1 --pid $(cat wrk-{port}.pid) -f /dev/null"))
            .success();
        let report = web.run(&format!("cat wrk-{port}.txt")).success();
        println!("{report}");
        assert!(report.contains(" requests in ") && !report.contains(" 0 requests"), "{report}");
        assert!(!report.contains("Socket errors") && !report.contains("Non-2xx"), "{report}");
    }
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, python3, pebble, knot, wrk, faketime, opensc"]
fn the_guide_leads_through_setup_removal_and_restore() {
    tool::require_all(["wrk", "faketime", "pkcs11-tool"]);
    let web1 = &machine();
    let _log = LogOnFailure(web1);
    start_ca(web1);
    let web2 = &web1.boot_successor();
    let _log = LogOnFailure(web2);
    let keys = boot_key_machine(web1);
    let trust = "/etc/ssl/certs/ca-certificates.crt";
    web1.run(&format!("cat /etc/acme.pem >>{trust}; echo 127.0.0.1 www.example.org >>/etc/hosts"))
        .success();
    copy(web1, &format!("root {trust} /etc/hosts /etc/resolv.conf"), web2);
    for web in [web1, web2] {
        install_web_machine(web);
    }
    let answers = [
        ("web machines reach", "keys.example.org"),
        ("CA of your own", ""),
        ("Name of the admin", ""),
        ("Recipient", ""),
        ("Import these sites", "no"),
        ("Names of the site", "www.example.org"),
        ("Your web server", "respond:200"),
        ("Another port", ""),
        ("Certificate: ", "acme"),
        ("ACME directory", "https://localhost:14000/dir"),
        ("Mail address", ""),
        ("terms of service", "yes"),
        ("assword", TYPED),
        ("Once more", TYPED),
    ];
    let machines = [("keys", &keys), ("web1", web1), ("web2", web2)];
    let transcript = follow("## Set it up", &machines, &answers);
    assert!(transcript.contains("(restricted)") && transcript.contains("mask of hsm-engine"));
    follow("### A second web machine", &machines, &answers);
    let await_sites = || {
        for port in [443, 8443] {
            await_success(web1, &visit(port));
        }
    };
    await_sites();
    assert_eq!(data(web2.run("hsm --output json setup"))["made"], json!([]));
    assert!(follow("## Commands for keys", &machines, &answers).contains("tls-server"));

    assert_no_loss(web1, &[443, 8443], || {
        for replica in [0, 1, 0, 1] {
            let pid = format!("cat /run/hsm-engine/engine-{replica}.pid");
            let old = keys.run(&pid).success();
            keys.run(&format!("kill -KILL {old}")).success();
            await_success(&keys, &format!("new=$({pid}) && test $new != {old}"));
            await_sites();
        }
    });
    keys.run("systemctl stop hsm-engine").success();
    web1.reboot();
    keys.reboot();
    web2.reboot();
    await_sites();

    keys.follow_doc_section(&[BACKUP_PAGE], "## Configure backups", &[]);
    keys.run(&format!("umask 077; echo '{TYPED}' >/run/admin.password")).success();
    let mut inventory = KeyInventory::default();
    for (_, machine) in machines {
        inventory.add_machine(machine);
    }
    inventory.add_engines_of(&keys, "/run/admin.password");
    inventory.assert_recommended(&[("CN=Pebble", "the ACME CA chooses its own keys")]);
    assert_a_copy_yields_no_key(web1, web2);
    assert_no_loss(web2, &[8443], || assert_a_copy_locks_nobody_out(web2, &keys));
    let is_shared = || is_resumed(web1, 8443, 443);
    wait::eventually("the web machines share their ticket keys", is_shared);
    assert_no_loss(web2, &[8443], || {
        let transcript = follow("## Remove a web machine", &machines, &answers);
        assert!(transcript.ends_with("admitted web machines: web2\n"), "{transcript}");
        wait::eventually("web2 has new ticket keys", || !is_shared());
        wait::eventually("web2 resumes sessions", || is_resumed(web1, 8443, 8443));
        assert!(!is_shared());
    });
    let signatures = keys.run("hsm audit export --format jsonl --operation TlsSign").success();
    assert!(["web1", "web2"].iter().all(|it| signatures.contains(&format!("\"from {it}\""))));
    assert_fails(&web2.run(&format!("hsm {STOLEN} key list")), 69, "this machine was removed");
    assert_ne!(web1.run(&visit(443)).code, Some(0));
    let mut blocks = include_str!("../../../../docs/threat-model.md").split("```");
    let recovery = blocks.find(|block| block.contains("keys# ")).unwrap();
    follow_block(recovery.trim_start_matches("console").trim(), &machines, &answers);
    await_success(web2, &visit(8443));

    // The backup and its identity are all that the new machine gets, and its uid differs.
    follow("## Backups", &machines, &answers);
    keys.run("cp $(ls /var/lib/hsm-engine/backups/hsm-*.age | tail -1) backup.age").success();
    let new = boot_key_machine(web1);
    let _log = LogOnFailure(&new);
    copy(&keys, "backup.age identity.txt", &new);
    let uid = keys.run("id -u hsm-engine").success();
    new.run(&format!("useradd --system --uid {} other", uid.trim())).success();
    drop(keys);
    let transcript = follow("## Restore from a backup", &[("keys", &new)], &answers);
    assert!(transcript.ends_with("admitted web machines: web2\n"), "{transcript}");
    await_success(web2, &visit(8443));
    assert_fails(&web2.run(&format!("hsm {STOLEN} key list")), 69, "CertificateRevoked");
    add_proxy(&new, "web1", web1);
    web1.run("hsm setup --join web1.join").success();
    let list = data(new.run("hsm --output json setup --list"));
    let key_machines = json!([{ "address": "keys.example.org", "state": "alone" }]);
    assert_eq!(list, json!({ "key_machines": key_machines, "proxies": ["web1", "web2"] }));

    shift_clocks(&[&new, web1, web2], 400);
    await_sites();
    let date = new.run("date -u -d +400days +%Y-%m-%d").success();
    for machine in [&new, web1, web2] {
        assert!(machine.log().contains(date.trim()), "the clock was not shifted");
    }
}

/// Returns whether a session ticket from one port is accepted at another.
fn is_resumed(web: &Machine, issuer: u16, other: u16) -> bool {
    let connect = |port: u16, option: &str| {
        let client = format!("openssl s_client -connect www.example.org:{port} -tls1_2 {option}");
        web.run(&format!("{client} session </dev/null")).stdout
    };
    web.run("rm -f session").success();
    connect(issuer, "-sess_out");
    connect(other, "-sess_in").contains("Reused, TLS")
}

/// Tries to change and to lock passwords with the copy that `thief` has.
fn assert_a_copy_locks_nobody_out(thief: &Machine, keys: &Machine) {
    let access = STOLEN.replace("--user web --peer", "--password-file guess");
    for guess in 0..7 {
        thief.run(&format!("umask 077; echo wrong-guess-{guess} >guess")).success();
        let admin = thief.run(&format!("hsm {access} --user admin user list"));
        assert_fails(&admin, 77, "an admin can't log in from a web machine");
        let change = "--user web user change-password --new-password-file guess";
        assert_fails(&thief.run(&format!("hsm {access} {change}")), 77, "can't manage credentials");
    }
    let list =
        "hsm --output json --user web --password-file /etc/hsm-engine/proxy.password user list";
    let users = keys.run(list).success();
    assert!(users.contains("\"locked\"") && !users.replace(' ', "").contains("\"locked\":true"));
}

/// Gives `thief` a copy of the credentials of `web`, and tries to get the site's key with it.
fn assert_a_copy_yields_no_key(web: &Machine, thief: &Machine) {
    let find = |text: &str| web.run(&format!("grep -rl '{text}' /etc/hsm* /var/lib /root")).stdout;
    assert_eq!(find("PRIVATE KEY"), "/etc/hsm-proxy/remote/client.key\n");
    assert_eq!(find(TYPED), "");
    let files = web.run("ls /etc/hsm-proxy/remote").success();
    assert_eq!(files, "client.key\nclient.pem\ntrust-anchor.pem\n");
    web.run("cp -r /etc/hsm-proxy/remote /root/stolen").success();
    copy(web, "/root/stolen", thief);

    let hsm = |line: &str| thief.run(&format!("hsm {STOLEN} {line}"));
    let key = "hsm-proxy-acme-www.example.org-p384";
    assert!(hsm("key list").success().contains(key));
    hsm("key generate-symmetric aes --label wrapper --usage wrap").success();
    for line in [
        format!("key set-attribute --on extractable {key}"),
        format!("key set-attribute --off sensitive {key}"),
        format!("key wrap --wrapping-key wrapper --mechanism aes-kwp {key}"),
    ] {
        let output = hsm(&line);
        println!("{line}: {}", output.stderr);
        assert!(matches!(output.code, Some(1 | 77)), "{line}: {output:?}");
    }
    let settings = "engines = ['tcp://keys.example.org:2223']\ntls-name = 'hsm.internal'\n\
        tls-ca = '/root/stolen/trust-anchor.pem'\ntls-certificate = '/root/stolen/client.pem'\n\
        tls-key = '/root/stolen/client.key'\n[[slot]]\nlabel = 'web'\nuser = 'web'\n\
        login = 'peer'\n";
    thief.run("mkdir -p /etc/hsm").success();
    write(thief, "/etc/hsm/pkcs11.toml", settings);
    let list = "pkcs11-tool --module target/release/libhsm_pkcs11.so --list-objects --type privkey";
    let objects = thief.run(list).success();
    let access: Vec<_> = objects.lines().filter(|line| line.contains("Access:")).collect();
    assert!(objects.contains(key), "{objects}");
    assert!(
        access.iter().all(|it| it.contains("always sensitive, never extractable")),
        "{objects}"
    );
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, python3, faketime"]
fn each_mistake_is_explained_and_each_command_can_be_repeated() {
    tool::require("faketime");
    let web = &machine();
    let keys = &boot_key_machine(web);
    let add = "hsm setup --add-proxy web1 --out web1.join";
    assert_fails(&keys.run(add), 1, "this is not a key machine");
    // The web machine connects over IPv4, and the engines listen on `[::]`.
    keys.run("echo 1 >/proc/sys/net/ipv6/bindv6only").success();
    run_with_a_kill_after_each_step(keys, ENGINES_ONLY, "admitted web machines: none");
    let again = data(keys.run("hsm --output json setup --engines-only"));
    assert_eq!(again["made"], json!([]));
    run_with_a_kill_after_each_step(keys, add, "admitted web machines: web1");
    assert_fails(&keys.run("hsm setup --add-proxy web1 --out other"), 1, "already admitted");
    assert_fails(&keys.run("hsm setup --add-proxy web2 --out web1.join"), 73, "exists already");
    assert_fails(&keys.run("hsm setup --remove-proxy web"), 1, "admitted web machines: web1");
    copy(keys, "web1.join", web);

    // A file that can't be printed admits nobody. A printed one equals a written one.
    let print = "hsm setup --add-proxy printed --out -";
    assert_fails(&keys.run(&format!("{print} >/dev/full")), 73, "No space left");
    keys.run(&format!("umask 077; {print} >printed.join && test ! -e ./-")).success();
    let again = data(keys.run("hsm --output json setup --add-proxy printed --out printed.join"));
    assert_eq!(again["kept"], json!(["printed.join"]));
    keys.run("hsm setup --remove-proxy printed").success();

    let answers = documented_answers().replace("admin-password-file", "#");
    write(web, ANSWERS, &answers);
    copy(keys, "/root/hsm-ca.password", web);
    let join = |edit: &str, prefix: &str| {
        let setup = format!("{prefix} hsm setup --timeout 3 --answers {ANSWERS} --join edited");
        web.run(&format!("umask 077; {edit} <web1.join >edited; {setup}"))
    };
    let swap_case = |line: &str| format!("sed '/^{line}/{{n;n;y/abcdeABCDE/ABCDEabcde/}}'");
    for (edit, prefix, code, message) in [
        ("sed s/keys.example.org/192.0.2.8/g", "", 69, "If the address is wrong"),
        ("sed s/2224/2229/", "", 69, "each firewall admits that port"),
        ("cat", "faketime -f -2d", 69, "compare the clocks"),
        ("head -c 900", "", 65, "it is damaged"),
        ("true", "", 65, "it is damaged"),
        (&swap_case("certificate"), "", 65, "it is damaged"),
        (&swap_case("key"), "", 65, "it is damaged"),
        ("sed 's/^user = .*/user = \"ca\"/'", "", 77, "can't log in as ca"),
    ] {
        assert_fails(&join(edit, prefix), code, message);
        web.run("test ! -e /etc/hsm-proxy").success();
    }
    web.run("umask 077; sed 's/$/\\r/' web1.join | iconv -t UTF-16 >windows.join").success();
    let setup = format!("{SETUP} --join windows.join");
    run_with_a_kill_after_each_step(web, &setup, "serving https://www.example.org/");
    assert_served(web, OWN_CA, SITE);

    // A second site, with a certificate from a file.
    self_signed(web, "shop", "shop.example.org");
    let files = "certificate-file = '/etc/shop.pem'\nkey-file = '/etc/shop.key'\n";
    let site = "host = 'shop.example.org'\nto = 'http://127.0.0.1:3000'\ncertificate = 'files'\n";
    write(web, ANSWERS, &format!("{site}{files}"));
    let lines = assert_fails(&web.run(SETUP), 73, "has no site shop.example.org");
    write(web, PROXY, &format!("{}\n{lines}", read(web, PROXY)));
    web.run(SETUP).success();
    assert_served(web, "/etc/shop.pem", "shop.example.org:443");

    // A third site, whose key was never on this machine.
    let hsm = "hsm --user web --peer";
    let generate = "key generate-asymmetric-pair ec --curve p384 --usage tls-server --label bought";
    self_signed(keys, "issuer", "issuer.example.org");
    keys.run(&format!(
        "{hsm} {generate} && {hsm} cert csr --key bought --dns bought.example.org | \
         openssl x509 -req -copy_extensions copy -CA /etc/issuer.pem -CAkey /etc/issuer.key \
         >/etc/bought.pem"
    ))
    .success();
    copy(keys, "/etc/bought.pem", web);
    let site = site.replace("shop", "bought");
    self_signed(web, "other", "bought.example.org");
    write(web, ANSWERS, &format!("{site}certificate-file = '/etc/other.pem'\n"));
    assert_fails(&web.run(SETUP), 65, "has no key for it, so `key-file` is needed");
    write(web, ANSWERS, &format!("{site}certificate-file = '/etc/bought.pem'\n"));
    let lines = assert_fails(&web.run(SETUP), 73, "has no site bought.example.org");
    write(web, PROXY, &format!("{}\n{lines}", read(web, PROXY)));
    web.run(SETUP).success();
    assert_served(web, "/etc/bought.pem", "bought.example.org:443");

    // Neither a locked account nor a mistake in the configuration prevents a removal.
    let guess = "hsm --user web --password-file guess key list";
    keys.run(&format!(
        "umask 077; for n in 1 2 3 4 5 6; do echo wrong-guess-$n >guess; {guess}; done"
    ));
    let remove = "hsm setup --remove-proxy web1";
    keys.run("systemctl stop hsm-engine").success();
    assert_fails(&keys.run(remove), 75, "web1 is NOT locked out yet");
    keys.run("systemctl start hsm-engine").success();
    keys.await_engines();
    write(keys, ENGINE, &format!("mistake = 1\n{}", read(keys, ENGINE)));
    for _ in 0..2 {
        keys.run(remove).success();
    }
    assert_fails(&join("cat", ""), 69, "does not admit this machine");
    assert_fails(&keys.run(add), 73, "exists already");
    await_success(keys, "test -z \"$(ss -Htn state established '( sport = :2223 )')\"");
}

/// Kills the command after each line that it has made, until it prints `result`.
fn run_with_a_kill_after_each_step(machine: &Machine, line: &str, result: &str) {
    // The loop waits for a useradd or a check that the killed run has started.
    let killed = format!(
        "rm -f said; mkfifo said; setsid {line} 2>said & \
         sed '/^made/q' said; kill -KILL $!; wait $!; code=$?; \
         while kill -0 -$!; do sleep 0.05; done; exit $code"
    );
    let runs = (1..=40).find(|_| {
        let output = machine.run(&killed);
        assert!(matches!(output.code, Some(0 | 137)), "{output:?}\n{}", machine.log());
        output.stdout.contains(result)
    });
    assert!(runs > Some(1), "{line}: {runs:?}");
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, python3, faketime"]
fn a_single_machine_becomes_a_key_machine_and_own_ca_sites_stay_valid_for_years() {
    tool::require("faketime");
    let keys = &machine();
    write(keys, ANSWERS, &documented_answers());
    keys.run(SETUP).success();
    let web = &machine();
    connect(web, keys);
    let lines = assert_fails(&keys.run(ENGINES_ONLY), 73, "is missing settings");
    write(keys, ENGINE, &format!("{lines}\n{}", read(keys, ENGINE)));
    keys.run("systemctl restart hsm-engine").success();
    keys.run(ENGINES_ONLY).success();
    await_served(keys, OWN_CA, SITE);

    add_proxy(keys, "web1", web);
    self_signed(web, "shop", "shop.example.org");
    let server = "listen 443 ssl; server_name shop.example.org; ssl_certificate /etc/shop.pem; \
                  ssl_certificate_key /etc/shop.key; location / { proxy_pass http://127.0.0.1:3000; }";
    write(web, "/etc/old.conf", &format!("events {{}}\nhttp {{ server {{ {server} }} }}\n"));
    write(web, ANSWERS, "nginx = '/etc/old.conf'\n");
    web.run(&format!("{SETUP} --join web1.join")).success();
    assert_served(web, "/etc/shop.pem", "shop.example.org:443");

    copy(keys, "/root/hsm-ca.password", web);
    copy(keys, OWN_CA, web);
    write(web, ANSWERS, &documented_answers().replace("www.", "own."));
    let lines = assert_fails(&web.run(SETUP), 73, "has no site own.example.org");
    write(web, PROXY, &format!("{}\n{lines}", read(web, PROXY)));
    web.run(&format!("{SETUP} && rm /root/hsm-ca.password")).success();
    // The first renewal is due, and the second certificate has long expired on the last day.
    for days in [300, 1100] {
        shift_clocks(&[keys, web], days);
        for (machine, host) in [(keys, "www.example.org"), (web, "own.example.org")] {
            let time = format!("$(date -d '+{days} days +300 days' +%s)");
            await_success(
                machine,
                &format!(
                    "openssl s_client -connect 127.0.0.1:443 -servername {host} \
                     -verify_hostname {host} -CAfile {OWN_CA} -attime {time} \
                     -verify_return_error </dev/null"
                ),
            );
        }
    }
}

/// Restarts the machines, with services whose clocks are ahead.
fn shift_clocks(machines: &[&Machine], days: u32) {
    let settings = format!(
        "[Service]\nEnvironment=FAKETIME=+{days}d FAKETIME_DONT_FAKE_MONOTONIC=1 \
         LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1\n"
    );
    for machine in machines {
        write(machine, "/etc/systemd/system/service.d/clock.conf", &settings);
        machine.reboot();
    }
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, python3"]
fn the_keys_of_a_single_machine_move_to_a_key_machine() {
    let web = &machine();
    write(web, ANSWERS, &documented_answers());
    web.run(SETUP).success();
    let join = format!("{SETUP} --join web1.join");
    let unrelated = boot_key_machine(web);
    unrelated.run(ENGINES_ONLY).success();
    add_proxy(&unrelated, "web1", web);
    assert_fails(&web.run(&join), 1, "are in its own engines");
    web.run("test ! -e /etc/hsm-proxy/remote").success();
    drop(unrelated);

    let keys = &boot_key_machine(web);
    save(web, "", keys);
    keys.run("mv /etc/saved/hsm-admin.password /root").success();
    // The engines get the uid with which the proxy has logged in.
    let uid = web.run("id -u hsm-proxy").success();
    keys.run(&format!("useradd --system --uid {} hsm-engine", uid.trim())).success();
    let restore = format!("{RESTORE_COMMAND} --engines-only --answers {KEY_ANSWERS}");
    let answers = read(keys, KEY_ANSWERS);
    write(keys, KEY_ANSWERS, &format!("{answers}unseal = 'tpm'\n"));
    assert_fails(&keys.run(&restore), 2, "add --unseal tpm --recovery-dir");
    write(keys, KEY_ANSWERS, &answers);
    keys.run(&restore).success();
    write(keys, KEY_ANSWERS, &format!("{answers}unseal = 'tpm'\n"));
    let again = keys.run(&restore);
    assert!(again.code == Some(0) && again.stderr.contains("made without the TPM"), "{again:?}");
    add_proxy(keys, "web1", web);

    let table = assert_fails(&web.run(&join), 73, "names other engines");
    write(web, PROXY, &read(web, PROXY).replace("[hsm]\nuser = \"web\"\n", &table));
    web.run("hsm-proxy check && systemctl restart hsm-proxy").success();
    let output = web.run(&join);
    assert!(output.code == Some(0) && output.stderr.contains("still has keys"), "{output:?}");
    let remove = "systemctl disable --now hsm-engine && \
        rm -r /var/lib/hsm-engine /etc/hsm-engine /etc/systemd/system/hsm-engine.service";
    web.run(remove).success();
    web.run(SETUP).success();
    for option in ["", "--restore backup.age --identity identity.txt"] {
        let output = web.run(&format!("hsm setup --engines-only {option}"));
        assert_fails(&output, 1, "has joined a key machine");
    }
    web.reboot();
    await_served(web, OWN_CA, SITE);
    web.run("test ! -e /run/hsm-engine").success();
}
