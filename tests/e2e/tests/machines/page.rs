//! Follows the manual's recipes that involve other machines or servers, under systemd, and reboots.
//!
//! The machines of a test share one network namespace. Host N has the address 127.0.0.N.

use std::path::Path;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{Machine, tool, wait};

const PAGES: [&str; 5] = [
    include_str!("../../../../docs/machines.md"),
    include_str!("../../../../docs/shared-stores.md"),
    include_str!("../../../../docs/cluster.md"),
    include_str!("../../../../docs/operations.md"),
    include_str!("../../../../docs/monitoring.md"),
];
const EVERY_MACHINE: &str = "### On every machine";
const ENGINE: &str = "/etc/hsm-engine/engine.toml";

/// The password that [`Machine::follow_doc_section`] types.
const TYPED: &str = "correct horse battery staple";

/// Units that remove the addresses early in the boot, and add them late, as DHCP does.
const SLOW_NETWORK: [(&str, &str, &str); 2] = [
    ("down", "DefaultDependencies=no\nBefore=sysinit.target", "ip address del 127.0.0.1/8 dev lo"),
    ("up", "Before=network-online.target", "sleep 2; ip address add 127.0.0.1/8 dev lo"),
];

/// Returns the first block in `language` below `heading`, even if it is not a [`Step`].
fn block(heading: &str, language: &str) -> &'static str {
    let heading = format!("\n{heading}\n");
    let (_, below) = PAGES.iter().find_map(|page| page.split_once(&heading)).unwrap();
    below.split_once(&format!("```{language}\n")).unwrap().1.split_once("```").unwrap().0
}

fn copy(from: &Machine, files: &str, to: &Machine) {
    let archive = from.run(&format!("tar -Pcf copy.tar {files} && base64 copy.tar")).success();
    to.run(&format!("echo '{archive}' | base64 -d | tar -Px")).success();
}

/// Installs the units and the state directory of a Debian package, which a new machine lacks.
fn install_package(machine: &Machine, name: &str, user: &str) {
    let units = format!("$(ls /lib/systemd/system/{name}.service /lib/systemd/system/{name}@*)");
    machine.run(&format!("cp {units} /etc/systemd/system")).success();
    machine.run(&format!("install -d -o {user} /var/lib/{name}")).success();
}

fn slow_down_the_network(machine: &Machine) {
    for (name, order, command) in SLOW_NETWORK {
        let unit = format!(
            "[Unit]\n{order}\n[Service]\nType=oneshot\nRemainAfterExit=yes\n\
             ExecStart=sh -c '{command}'\n[Install]\nWantedBy=multi-user.target\n"
        );
        machine.write(Path::new(&format!("/etc/systemd/system/network-{name}.service")), &unit);
        machine.run(&format!("systemctl enable network-{name}")).success();
    }
}

/// Fails if the service came up only by retrying.
#[track_caller]
fn assert_started_once(machine: &Machine, service: &str) {
    let restarts = machine.run(&format!("systemctl show --property NRestarts {service}")).success();
    assert_eq!(restarts, "NRestarts=0\n", "{}", machine.log());
}

fn create_store_certificates(machine: &Machine, host: u8) {
    // etcd also checks the source address of its peers.
    let addresses = format!("127.0.0.{host},IP:127.0.0.1");
    let script = block("### Certificates", "sh").replace("10.0.0.1", &addresses);
    machine.run(&format!("set -e\n{script}")).success();
}

/// Starts the member on host 7, 8 or 9.
fn start_etcd(machine: &Machine, host: u8, more: &[(&str, &str)]) {
    tool::require("etcd");
    install_package(machine, "etcd", "etcd");
    create_store_certificates(machine, host);
    let name = format!("NAME=etcd-{}", host - 6);
    let urls = format!("URLS=https://127.0.0.{host}");
    let replacements = [
        ("NAME=etcd-1", name.as_str()),
        ("URLS=https://10.0.0.1", &urls),
        ("10.0.0.1", "127.0.0.7"),
        ("10.0.0.2", "127.0.0.8"),
        ("10.0.0.3", "127.0.0.9"),
    ];
    machine.follow_doc_section(&PAGES, "### Members", &[more, &replacements].concat());
}

#[track_caller]
fn await_output(machine: &Machine, line: &str, expected: &str) {
    let mut previous = String::new();
    wait::eventually(&format!("`{line}` prints {expected}"), || {
        let output = machine.run(line);
        if output.stderr != previous {
            println!("{}", output.stderr);
            previous.clone_from(&output.stderr);
        }
        output.stdout.contains(expected)
    });
}

#[track_caller]
fn await_etcd(machine: &Machine) {
    await_output(machine, "systemctl show --property SubState etcd", "running");
}

fn start_link(machine: &Machine, host: u8, more: &[(&str, &str)]) {
    machine.run("install -Dm 0600 -t /etc/hsm-store-link ca.pem link.pem link.key").success();
    let engines = format!("127.0.0.{host}:222");
    let replacements = [
        ("192.0.2.7:222", engines.as_str()),
        ("192.0.2.", "127.0.0."),
        ("useradd --system", "useradd --system --uid 791"),
        ("991", "791"),
    ];
    machine.follow_doc_section(&PAGES, EVERY_MACHINE, &[more, &replacements].concat());
    await_output(machine, "hsm-engine store status", "hsm-store-link is connected");
}

fn publish(machine: &Machine) {
    let transcript =
        machine.follow_doc_section(&PAGES, "### The first machine publishes its store", &[]);
    assert!(transcript.contains("this is machine 0"), "{transcript}");
}

/// Creates a key on `writer`, which needs the shared store, and waits until `reader` has it.
#[track_caller]
fn await_a_change(writer: &Machine, reader: &Machine) {
    let key = "runuser -u hsm-proxy -- hsm --user web --peer key";
    let mut label = String::new();
    wait::eventually("a key is created", || {
        label = writer.run("printf key-; date +%s%N").success();
        let generate = format!("{key} generate-asymmetric-pair ec --curve p256 --label {label}");
        writer.run(&generate).code == Some(0)
    });
    await_output(reader, &format!("{key} list"), label.trim());
}

/// Boots host 7, whose proxy serves a site with a certificate from `/etc/hsm-proxy/site-ca.pem`.
fn machine_with_a_site() -> Machine {
    let machine = Machine::with_pkcs11_library();
    machine.follow_doc_section(&PAGES, "## 4. A key and its certificate", &[]);
    let prepare = "set -e; install -t /usr/local/bin target/release/hsm-proxy
        ca=/etc/hsm-proxy/site-ca.pem
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=CA \
            -days 100 -keyout site-ca.key -out $ca
        openssl x509 -req -in www.csr -CA $ca -CAkey site-ca.key -days 90 -copy_extensions copy \
            -out /etc/hsm-proxy/www.example.org.pem
        mkdir /media/site; echo a page >/media/site/index.html";
    machine.run(prepare).success();
    let replacements = [
        (r#""0.0.0.0:443", "[::]:443""#, r#""127.0.0.7:443""#),
        ("http://127.0.0.1:3000", "files:/media/site"),
    ];
    machine.follow_doc_section(&PAGES, "## 5. The proxy", &replacements);
    machine
}

/// Boots host 8, with the programs and the site's files. Its users have other uids.
fn another_machine(first: &Machine) -> Machine {
    let machine = first.boot_successor();
    machine.run("useradd --system other").success();
    machine.follow_doc_section(&PAGES, "## 1. Programs and users", &[]);
    copy(first, "/media/site", &machine);
    machine
}

/// Adjusts the listeners of a configuration that was copied to host 8.
const ADJUST_LISTENERS: &str =
    r"sed -i '/listen/s/127\.0\.0\../127.0.0.8/' /etc/hsm-proxy/hsm-proxy.toml";

#[track_caller]
fn await_served(machine: &Machine, host: u8) {
    let get = format!(
        "curl -sS --cacert /etc/hsm-proxy/site-ca.pem --connect-to ::127.0.0.{host} \
         https://www.example.org/"
    );
    await_output(machine, &get, "a page");
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, etcd"]
fn the_documented_setup_of_the_first_machine_works() {
    let machine = Machine::with_pkcs11_library();
    let other_members = ",\\\netcd-2=https://10.0.0.2:2380,etcd-3=https://10.0.0.3:2380";
    start_etcd(&machine, 7, &[(other_members, "")]);
    await_etcd(&machine);
    start_link(&machine, 7, &[(r#", "https://192.0.2.8:2379", "https://192.0.2.9:2379""#, "")]);
    publish(&machine);

    // Although root ran the commands, the engine's user can still open all files.
    machine.run("systemctl stop hsm-engine && hsm-engine store status").success();
    slow_down_the_network(&machine);
    machine.reboot();
    wait::eventually("the machine is in touch", || {
        let info = machine.run("hsm cluster info").stdout;
        info.contains("in-touch") && info.contains("tcp://127.0.0.7:2224")
    });
    assert_started_once(&machine, "etcd");
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, etcd"]
fn the_second_machine_recipe_survives_reboots() {
    let first = machine_with_a_site();
    first.follow_doc_section(&PAGES, "## The cluster's certificate", &[("192.0.2.", "127.0.0.")]);
    let second = another_machine(&first);
    let third = first.boot_successor();
    start_etcd(&first, 7, &[]);
    for (machine, host) in [(&second, 8), (&third, 9)] {
        copy(&first, "ca.pem ca.key", machine);
        start_etcd(machine, host, &[]);
    }
    [&first, &second, &third].into_iter().for_each(await_etcd);
    start_link(&first, 7, &[]);
    publish(&first);

    copy(&first, "/etc/hsm-engine/unseal", &second);
    let uid = second.run("id -u hsm-proxy").success();
    let replacements = [("990", uid.trim()), ("(umask 077; head", "# skipped")];
    second.follow_doc_section(&PAGES, "## 2. The engines", &replacements);
    start_link(&second, 8, &[]);
    second.follow_doc_section(&PAGES, "### The others join", &[]);
    let remote_command = "tar -C /etc -cf - hsm-proxy";
    first.run(&format!("{remote_command} >proxy.tar")).success();
    copy(&first, "proxy.tar", &second);
    let ssh = format!("ssh root@192.0.2.7 {remote_command}");
    let check = format!("{ADJUST_LISTENERS} && hsm-proxy check");
    let replacements = [
        (ssh.as_str(), "cat proxy.tar"),
        ("hsm-proxy check", &check),
        ("443:127.0.0.1", "443:127.0.0.8 --cacert /etc/hsm-proxy/site-ca.pem"),
    ];
    second.follow_doc_section(&PAGES, "### Serve the sites from another machine", &replacements);

    let check = || {
        for (machine, host, other) in [(&first, 7, &second), (&second, 8, &first)] {
            await_etcd(machine);
            await_served(machine, host);
            await_a_change(machine, other);
        }
    };
    second.check_after_reboots(check);
    // The whole cluster has custodians now.
    copy(&second, "/media/*.share", &first);
    first.run(&format!("sed -i '1i unseal = \"custodians\"' {ENGINE}")).success();
    first.reboot_with_late_unseal();
    check();
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2"]
fn the_remote_client_recipe_survives_reboots() {
    let heading = "## Engines on other machines";
    let engines = machine_with_a_site();
    engines.run("systemctl disable --now hsm-proxy").success();
    engines.follow_doc_section(&PAGES, "## The cluster's certificate", &[("192.0.2.", "127.0.0.")]);
    engines.run("mkdir /etc/systemd/system/hsm-engine.service.d").success();
    for step in page::steps(&PAGES, EVERY_MACHINE) {
        let Step::File { path, text, .. } = step else { continue };
        let text = text.replace("192.0.2.", "127.0.0.");
        if path.ends_with("network.conf") {
            engines.write(Path::new(&path), &text);
        } else if let Some(line) = text.lines().find(|line| line.starts_with("listen-tcp")) {
            engines.run(&format!("echo '{line}' >>{path}")).success();
        }
    }
    let proxy = another_machine(&engines);
    for line in block(heading, "console").replace("\\\n", "").lines() {
        if let Some(line) = line.strip_prefix("proxy-1$ ") {
            proxy.run(line).success();
            copy(&proxy, "client.csr", &engines);
        } else {
            engines.run_in_terminal(line.strip_prefix("hsm# ").unwrap(), TYPED).success();
        }
    }
    engines.run_in_terminal("hsm --user admin user change-password web", TYPED).success();
    copy(&engines, "ca.crt client.crt /etc/hsm-proxy", &proxy);
    let prepare = format!(
        r"set -e; echo {TYPED} >password; echo 127.0.0.7 hsm.example.org >>/etc/hosts
          {ADJUST_LISTENERS}; sed -i '/^\[hsm\]/,/^$/d' /etc/hsm-proxy/hsm-proxy.toml"
    );
    proxy.run(&prepare).success();
    proxy.follow_doc_section(&PAGES, heading, &[]);
    proxy.follow_doc_section(&PAGES, "### A proxy without local engines", &[]);
    await_served(&proxy, 8);

    // After a power cut, the proxy may be the first to boot.
    engines.run("systemctl stop hsm-engine").success();
    proxy.reboot();
    slow_down_the_network(&engines);
    engines.check_after_reboots(|| {
        await_served(&proxy, 8);
        assert_started_once(&engines, "hsm-engine");
        proxy.reboot();
        await_served(&proxy, 8);
    });
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, postgresql"]
fn the_postgresql_recipe_survives_reboots() {
    tool::require_all(["pg_createcluster", "psql"]);
    let heading = "## PostgreSQL";
    let machine = Machine::with_pkcs11_library();
    install_package(&machine, "postgresql", "postgres");
    // `add-wants` replaces Debian's generator, whose output this systemd does not read.
    let create = "set -e; cd /; rm -rf /etc/postgresql/*
        systemd-tmpfiles --create postgresql-common.conf
        pg_createcluster 15 main
        systemctl add-wants postgresql.service postgresql@15-main.service
        systemctl start postgresql";
    machine.run(create).success();
    let sql = block(heading, "sql");
    machine
        .run(&format!("echo '{sql}' | runuser -u postgres -- psql -v ON_ERROR_STOP=1"))
        .success();
    // The manual leaves replication to the operator. Commits wait for this standby.
    let standby = "set -e; cd /; pg_createcluster 15 standby --port 5433 -o cluster_name=db2
        data=/var/lib/postgresql/15/standby; rm -r $data
        runuser -u postgres -- pg_basebackup -p 5432 --checkpoint=fast -R -D $data
        pg_conftool 15 standby set wal_retrieve_retry_interval 1s
        systemctl enable --now postgresql@15-standby";
    machine.run(standby).success();
    create_store_certificates(&machine, 7);
    machine.run("mkdir /etc/hsm-store-link").success();
    // Debian's rule for loopback would match first, and ask for a password.
    machine.run("sed -i '/^host /d' /etc/postgresql/15/main/pg_hba.conf").success();
    let replacements = [
        ("'*'", "'127.0.0.7'"),
        (r#""10.0.0.1", "10.0.0.2", "10.0.0.3""#, r#""127.0.0.7""#),
        ("10.0.0.", "127.0.0."),
    ];
    machine.follow_doc_section(&PAGES, heading, &replacements);
    let etcd_table = page::steps(&PAGES, EVERY_MACHINE).into_iter().find_map(|step| match step {
        Step::File { path, text, .. } if path.ends_with("link.toml") => Some(text),
        _ => None,
    });
    start_link(&machine, 7, &[(&etcd_table.unwrap(), "")]);
    publish(&machine);
    machine.check_after_reboots(|| await_a_change(&machine, &machine));
    // A killed server would leave its shared memory in the host's /dev/shm.
    machine.run("systemctl stop 'postgresql@*'").success();
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, promtool"]
fn the_prometheus_recipe_survives_reboots() {
    tool::require("promtool");
    let machine = machine_with_a_site();
    install_package(&machine, "prometheus", "prometheus");
    let start = "set -e; echo ARGS=--web.listen-address=127.0.0.1:9090 >/etc/default/prometheus
        sed -i 's/ 15s / 2s /' /etc/prometheus/prometheus.yml; systemctl start prometheus";
    machine.run(start).success();
    await_output(&machine, "curl -sS 127.0.0.1:9090/-/ready", "is Ready");
    machine.follow_doc_section(&PAGES, "## Alerts", &[]);
    let check = || {
        await_output(&machine, "curl -sS 127.0.0.1:9090/api/v1/rules", "ProxyNotReady");
        // Samples from before the reboot are still stored.
        let now = machine.run("date +%s").success();
        let query = format!(
            "curl -sS 127.0.0.1:9090/api/v1/query --data-urlencode \
             'query=hsm_proxy_ready == 1 and timestamp(hsm_proxy_ready) > {now}'"
        );
        await_output(&machine, &query, r#""job":"hsm-proxy""#);
    };
    check();
    machine.check_after_reboots(check);
}
