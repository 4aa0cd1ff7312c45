//! `hsm setup` on machines that have nothing but the programs, each with its own `/etc`, users and
//! network.

use std::path::Path;
use std::time::Duration;

use hsm_e2e::page::{self, Step};
use hsm_e2e::{CommandOutput, KeyInventory, Machine, tool, wait};
use serde_json::{Value, json};

const PAGE: &str = include_str!("../../../../docs/setup.md");
const BY_FILE: &str = "## Answers from a file";
pub(crate) const ANSWERS: &str = "/etc/first-site.toml";
pub(crate) const SETUP: &str = "hsm setup --timeout 100 --answers /etc/first-site.toml";
pub(crate) const ENGINE: &str = "/etc/hsm-engine/engine.toml";
pub(crate) const PROXY: &str = "/etc/hsm-proxy/hsm-proxy.toml";
const OWN_CA: &str = "/etc/hsm-proxy/ca.pem";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Boots a machine with the binaries installed and a web server running.
pub(crate) fn machine() -> Machine {
    tool::require_all(["curl", "openssl", "python3"]);
    let machine = Machine::boot();
    machine.run("cd target/release; install -t /usr/local/bin hsm hsm-engine hsm-proxy").success();
    machine.run("echo a page > index.html").success();
    serve(&machine, "python3 -m http.server 3000 --bind 127.0.0.1", 3000);
    machine
}

/// Like [`machine`], but systemd is hidden and unreachable, as in a chroot or a container.
pub(crate) fn machine_without_systemd() -> Machine {
    let machine = machine();
    machine.run("mount -t tmpfs tmpfs /run/systemd").success();
    machine
}

pub(crate) fn serve(machine: &Machine, line: &str, port: u16) {
    machine.run(&format!("setsid {line} >>/run/services.log 2>&1 &")).success();
    wait::until(line, TIMEOUT, || listens(machine, port).then_some(()));
}

fn listens(machine: &Machine, port: u16) -> bool {
    !machine.run(&format!("ss -Hltn 'sport = :{port}'")).success().is_empty()
}

pub(crate) fn documented_answers() -> String {
    let Step::File { text, .. } = page::steps(&[PAGE], BY_FILE).remove(0) else { panic!() };
    text
}

pub(crate) fn write(machine: &Machine, path: &str, text: &str) {
    machine.write(Path::new(path), text);
}

pub(crate) fn read(machine: &Machine, path: &str) -> String {
    machine.read(Path::new(path)).unwrap()
}

#[track_caller]
fn set_up(machine: &Machine) -> Value {
    let output = machine.run(&format!("{SETUP} --output json"));
    println!("{}", output.stderr);
    assert_eq!(output.code, Some(0), "{}\n{}", output.stdout, machine.log());
    output.json()["data"].take()
}

/// Returns the lines that the error asks to add, if there are any.
#[track_caller]
pub(crate) fn assert_fails(output: &CommandOutput, code: i32, message: &str) -> String {
    println!("{}", output.stderr);
    assert!(output.code == Some(code) && output.stderr.contains(message), "{output:?}");
    output.stderr.split_once("again:\n\n").unwrap_or_default().1.to_owned()
}

#[track_caller]
pub(crate) fn assert_served(machine: &Machine, ca: &str, host_and_port: &str) {
    let get = format!(
        "curl -sS --cacert {ca} --resolve {host_and_port}:127.0.0.1 https://{host_and_port}/"
    );
    assert_eq!(machine.run(&get).success(), "a page\n");
}

/// Like [`assert_served`], for a proxy that may still be connecting to its engines.
#[track_caller]
pub(crate) fn await_served(machine: &Machine, ca: &str, host_and_port: &str) {
    let get = format!("curl -s --cacert {ca} --connect-to ::127.0.0.1 https://{host_and_port}/");
    wait::eventually(&get, || machine.run(&get).stdout == "a page\n");
}

/// Returns the target of the redirect on port 80.
fn redirect(machine: &Machine) -> String {
    let get = "curl -sS -o /dev/null -w '%{redirect_url}' --resolve www.example.org:80:127.0.0.1";
    machine.run(&format!("{get} http://www.example.org/a")).success()
}

fn assert_check_needs_sudo(machine: &Machine) {
    const DRAFT: &str = "/etc/hsm-proxy/new.toml";
    const TIP: &str = "run this with sudo and --as hsm-proxy";
    let check = |options: &str| {
        machine.run(&format!("cd /etc/hsm-proxy; runuser -u nobody -- hsm-proxy check {options}"))
    };
    assert_fails(&check(""), 1, "run this with sudo\n");
    assert_fails(&check("--config hsm-proxy.toml"), 1, TIP);

    let with_password = "[hsm]\npassword-file = '/root/hsm-ca.password'";
    write(machine, DRAFT, &read(machine, PROXY).replacen("[hsm]", with_password, 1));
    machine.run(&format!("chmod 644 {DRAFT}")).success();
    assert_fails(&check("--config new.toml"), 64, TIP);

    write(machine, DRAFT, "not TOML");
    let invalid = check("--config new.toml");
    assert!(invalid.code == Some(64) && !invalid.stderr.contains("sudo"), "{invalid:?}");
    machine.run(&format!("chmod 600 {DRAFT}")).success();
    assert_fails(&check("--config new.toml"), 64, TIP);
    assert!(!check("--config new.toml --syntax-only").stderr.contains("--as"));
    write(machine, DRAFT, &read(machine, PROXY));
    machine.run(&format!("chmod 600 {DRAFT}")).success();
    machine.run(&format!("hsm-proxy check --config {DRAFT} --as hsm-proxy")).success();
    machine.run(&format!("rm {DRAFT}")).success();
}

/// Makes `/etc/FILE.pem` and `/etc/FILE.key`.
pub(crate) fn self_signed(machine: &Machine, file: &str, host: &str) {
    let generate = format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout /etc/{file}.key -out /etc/{file}.pem \
         -subj /CN={host} -addext subjectAltName=DNS:{host} -addext basicConstraints=CA:FALSE"
    );
    machine.run(&generate).success();
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn the_documented_setup_works_and_reruns_keep_the_operators_edits() {
    let machine = machine();
    assert_fails(&machine.run("hsm setup"), 2, "give --answers FILE");
    assert_fails(&machine.run("runuser -u nobody hsm setup"), 77, "requires root");
    assert_fails(&machine.run("flock /run/hsm-setup.lock hsm setup"), 75, "the other hsm setup");

    let transcript = machine.follow_doc_section(&[PAGE], BY_FILE, &[]);
    assert!(
        transcript.ends_with("a page\n") && !transcript.contains("intermediate"),
        "{transcript}"
    );
    assert!(transcript.contains("now sees every visitor as localhost"), "{transcript}");
    assert!(transcript.contains("warning no backup is scheduled"), "{transcript}");
    assert!(read(&machine, "/etc/logrotate.d/hsm-proxy").contains("/var/log/hsm-proxy/*.log"));
    assert_eq!(redirect(&machine), "https://www.example.org/a");
    let mut inventory = KeyInventory::default();
    inventory.add_machine(&machine);
    inventory.add_engines_of(&machine, "/root/hsm-admin.password");
    inventory.assert_recommended(&[]);
    assert_check_needs_sudo(&machine);
    let check = machine.run("env -u RUST_LOG hsm-proxy check");
    assert!(!check.stderr.contains("INFO"), "{check:?}");
    assert!(check.success().contains("key proven"));
    for options in ["", "--user web", "--user web --peer"] {
        assert!(machine.run(&format!("hsm {options} key list")).success().contains("tls-server"));
    }
    assert_fails(&machine.run("runuser -u hsm-engine hsm key list"), 77, "nobody is logged in");
    assert_fails(&machine.run("hsm --user ca --peer key list"), 77, "has the peer uid");
    let certificates = machine.run("hsm-proxy certificates").success();
    assert!(certificates.contains("/www.example.org.pem  about 20"), "{certificates}");
    let enabled = machine.run("systemctl is-enabled hsm-engine hsm-proxy").success();
    assert_eq!(enabled, "enabled\nenabled\n");
    let secrets = machine.run("stat -c '%U %a' /etc/hsm-engine/unseal /root/*.password").success();
    assert_eq!(secrets, "root 600\n".repeat(3));
    let keys = machine.run("runuser -u hsm-proxy -- hsm --user web --peer key list").success();
    assert!(keys.contains("tls-server") && !keys.contains("site-ca"), "{keys}");

    let edited = read(&machine, PROXY).replace("127.0.0.1:3000", "localhost:3000");
    write(&machine, PROXY, &edited);
    machine.run("mv /root/*.password /media").success();
    let again = set_up(&machine);
    assert_eq!(again["made"], json!([]));
    assert!(again["warnings"].to_string().contains("`to` in"), "{again}");

    machine.run("systemctl disable hsm-proxy").success();
    assert_eq!(set_up(&machine)["made"], json!(["autostart entry for hsm-proxy"]));
    machine.run("systemctl is-enabled hsm-proxy").success();

    // A renewal.
    machine.run("mv /media/hsm-ca.password /root; rm /etc/hsm-proxy/www.*").success();
    assert_eq!(set_up(&machine)["made"], json!(["/etc/hsm-proxy/www.example.org.pem"]));

    // A second site.
    let mistake = documented_answers().replace("www.", "shop.").replace(":3000", ":3000/app");
    write(&machine, ANSWERS, &mistake);
    assert_fails(&machine.run(SETUP), 1, "http://127.0.0.1:3000/app");
    write(&machine, ANSWERS, &documented_answers().replace("www.example.org", "*.example.net"));
    let lines = assert_fails(&machine.run(SETUP), 73, "has no site *.example.net");
    assert_eq!(read(&machine, PROXY), edited);
    write(&machine, "/etc/hsm-proxy/shop.site.toml", &lines);
    write(&machine, PROXY, &format!("include = \"*.site.toml\"\n{edited}"));
    set_up(&machine);
    assert_served(&machine, OWN_CA, "shop.example.net:443");
    machine.reboot();
    await_served(&machine, OWN_CA, "www.example.org:443");

    machine.run("systemctl stop hsm-engine; rm /etc/hsm-engine/unseal").success();
    assert_fails(&machine.run(SETUP), 66, "a new secret would not unseal it");
    machine.run("test ! -e /etc/hsm-engine/unseal").success();
    machine.run("! systemctl start hsm-engine").success();
    let is_logged = || machine.log().contains("/etc/hsm-engine/unseal, is missing or empty");
    wait::eventually("the engine names the missing file", is_logged);
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn under_systemd_the_unseal_secret_may_be_elsewhere() {
    let machine = machine();
    write(&machine, ANSWERS, &documented_answers());
    let custom_setting = "unseal-file = '/etc/hsm-engine/elsewhere'\n";
    machine.run("mkdir /etc/hsm-engine").success();
    write(&machine, ENGINE, custom_setting);
    let lines = assert_fails(&machine.run(SETUP), 73, "left alone");
    write(&machine, ENGINE, &(lines.clone() + custom_setting));
    serve(&machine, "python3 -m http.server 80 --bind 127.0.0.1", 80);
    assert!(set_up(&machine)["warnings"].to_string().contains("port 80 is in use"));
    assert_served(&machine, OWN_CA, "www.example.org:443");

    write(&machine, ENGINE, &lines);
    let unit = "/etc/systemd/system/hsm-engine.service";
    let change =
        format!("sed -i s,unseal:/etc/hsm-engine/unseal,unseal:/etc/hsm-engine/elsewhere, {unit}");
    machine.run(&format!("systemctl stop hsm-engine; {change}; systemctl daemon-reload")).success();
    assert!(set_up(&machine)["kept"].to_string().contains("the unseal secret that the unit"));
    machine.run("test ! -e /etc/hsm-engine/unseal").success();
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn without_systemd_setup_resumes_after_a_kill_at_each_step() {
    let machine = machine_without_systemd();
    write(&machine, ANSWERS, &documented_answers());
    // The loop waits for a useradd or a check that the killed run has started.
    let killed = format!(
        "umask 077; rm -f said; mkfifo said; setsid {SETUP} 2>said & \
         sed '/^made/q' said; kill -KILL $!; wait $!; code=$?; \
         while kill -0 -$!; do sleep 0.05; done; exit $code"
    );
    let runs = (1..=30).find(|_| {
        let output = machine.run(&killed);
        assert!(matches!(output.code, Some(0 | 137)), "{output:?}");
        output.stdout.contains("serving")
    });
    assert!(runs > Some(2), "{runs:?}");
    assert_served(&machine, OWN_CA, "www.example.org:443");
    let keys = machine.run("runuser -u hsm-proxy -- hsm --user web --peer key list").success();
    assert_eq!(keys.matches("tls-server").count(), 1, "{keys}");
    assert_eq!(set_up(&machine)["made"], json!([]));

    let pids = "$(cat /var/lib/hsm-proxy/hsm-proxy.pid /run/hsm-engine/supervisor.pid)";
    let owners = machine.run(&format!("cd /proc; stat -c %U {pids}")).success();
    assert_eq!(owners, "hsm-proxy\nhsm-engine\n");
    // As after a reboot.
    let stop =
        format!("for pid in {pids}; do kill $pid; tail -s 0.1 --pid $pid -f /dev/null; done");
    machine.run(&format!("{stop}; rm -r /run/hsm-engine")).success();
    assert!(!listens(&machine, 443));
    assert_eq!(set_up(&machine)["made"].as_array().unwrap().len(), 2);
    assert_served(&machine, OWN_CA, "www.example.org:443");
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn files_and_keys_that_others_control_are_refused() {
    let machine = machine_without_systemd();
    let answers = documented_answers().replace("/root/hsm-admin.password", "/media/admin");
    let answers = answers + "redirect-listen = []\n";
    write(&machine, ANSWERS, &answers);
    machine.run("mkdir /etc/hsm-engine; echo kept >/etc/other").success();
    let owned_by_nobody = "install -o nobody -m 600 /etc/other";
    let link = "ln -s /etc/other";
    let owned = "belongs to uid";
    let linked = "is a symbolic or hard link";
    // In the order of the steps.
    for (create, path, expected) in [
        (link, "/run/hsm-setup.lock", linked),
        (owned_by_nobody, ENGINE, owned),
        ("install -d -o nobody", "/run/hsm-engine", owned),
        ("install -d -m 777", "/var/lib/hsm-engine", "writable by other users"),
        (owned_by_nobody, "/etc/hsm-engine/unseal", owned),
        ("mkfifo", "/var/log/hsm-engine.log", "not a regular file"),
        (owned_by_nobody, "/media/admin", owned),
        ("install -D -o nobody /etc/other", OWN_CA, owned),
        ("runuser -u nobody -- ln -s /etc", "/var/lib/hsm-proxy", owned),
        (link, "/var/log/hsm-proxy.log", linked),
    ] {
        machine.run(&format!("{create} {path}")).success();
        let output = machine.run(SETUP);
        assert_fails(&output, 77, &format!("refusing to use {path}: it "));
        assert_fails(&output, 77, expected);
        machine.run(&format!("rm -r {path}")).success();
    }
    assert_eq!(read(&machine, "/etc/other"), "kept\n");
    set_up(&machine);
    assert_served(&machine, OWN_CA, "www.example.org:443");
    assert!(!listens(&machine, 80));
    assert!(read(&machine, ENGINE).contains("audit-retention.mib = "));
    assert!(read(&machine, "/etc/logrotate.d/hsm-proxy-setup").contains("size 10M"));

    self_signed(&machine, "shop", "shop.example.org");
    let import = "install -o hsm-proxy -m 600 /etc/shop.key /media/shop.key && \
                  runuser -u hsm-proxy -- hsm --user web --peer key import --usage tls-server \
                  --label shop.example.org --file /media/shop.key";
    machine.run(import).success();
    write(&machine, ANSWERS, &answers.replace("www.", "shop."));
    assert_fails(&machine.run(SETUP), 65, "a copy may exist");
    assert_eq!(machine.read(Path::new("/etc/hsm-proxy/shop.example.org.pem")), None);
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn interactive_setup_imports_the_files_of_a_running_server() {
    let machine = machine();
    self_signed(&machine, "site", "www.example.org");
    machine.run("cat /etc/site.key /etc/site.pem > /etc/both.pem").success();
    serve(&machine, "openssl s_server -www -accept 443 -cert /etc/both.pem", 443);
    self_signed(&machine, "other", "other.example.org");
    serve(&machine, "python3 -m http.server 9443 --bind 127.0.0.1", 9443);
    let password = "correct horse";
    let wrong = "nothing/of use";
    let keygen = machine.run("hsm backup keygen --out /root/identity").success();
    let recipient = keygen.split('"').find(|word| word.starts_with("age1pq1")).unwrap();
    let dialogue = [
        ("Names of the site", wrong),
        ("not a valid DNS name", ","),
        ("type 1 to 100 names", "www.example.org\u{a0}"),
        ("Your web server", "3000"),
        ("expected http://", "http://127.0.0.1:3000/app"),
        ("\"http://127.0.0.1:3000/app\" is not", ""),
        ("Port 443 is in use", "3000"),
        ("port 3000 is not available", ""),
        ("Port 9443 is in use", "8443"),
        ("port 8443 is not available", ""),
        ("Where does the certificate come from?", "files"),
        ("ssl_certificate)", wrong),
        ("No such file", "/etc/site.key"),
        ("hsm: /etc/site.key: ", "/etc/other.pem"),
        ("is not for www.example.org", "/etc/both.pem"),
        ("ssl_certificate_key)", "/etc/site.pem"),
        ("hsm: /etc/site.pem: ", "/etc/other.key"),
        ("not the key of /etc/both.pem", "/etc/both.pem"),
        ("Name of the admin", "web"),
        ("name of a crypto user", "alice"),
        ("Recipient", wrong),
        ("Recipient", recipient),
        ("New password of alice", "short"),
        ("bytes, not 5", password),
        ("Once more", "incorrect horse"),
        ("passwords differ", password),
        ("Once more", password),
    ];
    let transcript =
        machine.run_interactive("timeout --foreground 200 hsm setup", &dialogue).success();
    println!("{transcript}");
    assert!(transcript.ends_with("serving https://www.example.org:8443/\n"));
    assert!(transcript.contains("renewals of /etc/both.pem don't update"));
    assert!(transcript.contains("\"certbot\" in docs/tls.md") && !listens(&machine, 80));
    assert_served(&machine, "/etc/site.pem", "www.example.org:8443");
    machine.run_in_terminal("hsm login --user alice", password).success();
    assert!(!transcript.contains("no backup is scheduled"));
    wait::eventually("a backup is made", || {
        machine.run("ls /var/lib/hsm-engine/backups/hsm-*.age").code == Some(0)
    });
    machine.run(&format!("! grep -r -e PRIVATE -e '{password}' /etc/hsm-proxy")).success();

    let again = machine.run("rm /etc/both.pem; hsm setup --output json").json();
    assert_eq!(again["data"]["made"], json!([]));

    // The other two certificate sources, for additional sites.
    let acme = [
        ("Names of the site", "a.example, b.example"),
        ("Your web server", ""),
        ("Certificate", "acme"),
        ("directory", "localhost"),
        ("directory", "https://localhost:14000/dir"),
        ("Mail address", "Ops <ops@example.org>"),
        ("type one address", "ops@example.org"),
        ("terms of service", "y"),
        ("type the whole word", "yes"),
        ("Name of the admin", "alice"),
    ];
    let own_ca = [
        ("Names of the site", "c.example"),
        ("Your web server", ""),
        ("Certificate", "acme"),
        ("directory", "https://localhost:14000/dir"),
        ("Mail address", ""),
        ("terms of service", "no"),
        ("Certificate", "own-ca"),
        ("Name of the admin", "ca"),
        ("name of a crypto user", "alice"),
        ("Password of alice", "incorrect horse"),
        ("not the password of alice", password),
        ("New password of ca", "battery staple"),
        ("Once more", "battery staple"),
    ];
    let wildcard = [
        ("Names of the site", "*.d.example"),
        ("Your web server", ""),
        ("Certificate", "acme"),
        ("docs/acme.md", "own-ca"),
        ("Name of the admin", "alice"),
        ("Password of ca", "battery staple"),
    ];
    for (dialogue, expected) in [
        (&acme[..], "contact = [\"mailto:ops@example.org\"]"),
        (&own_ca, "made    /etc/hsm-proxy/c.example.pem"),
        (&wildcard, "made    /etc/hsm-proxy/_.d.example.pem"),
    ] {
        let output = machine.run_interactive(
            "rm /etc/hsm-proxy/setup.toml; timeout --foreground 200 hsm setup",
            dialogue,
        );
        assert!(output.code == Some(73) && output.stdout.contains(expected), "{output:?}");
    }
    write(&machine, "/etc/hsm-proxy/setup.toml", "```toml\n");
    assert_fails(&machine.run("hsm setup"), 65, "remove it to be asked again");
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, nginx, python3"]
fn setup_imports_the_sites_and_keys_of_a_running_nginx() {
    tool::require_all(["nginx"]);
    let machine = machine_without_systemd();
    self_signed(&machine, "www", "www.example.org");
    self_signed(&machine, "shop", "shop.example.org");
    let server = |name: &str, rest: &str| {
        format!(
            "server {{ listen 127.0.0.1:443 ssl; server_name {name}.example.org;
             ssl_certificate /etc/{name}.pem; ssl_certificate_key /etc/{name}.key;
             location / {{ proxy_pass http://127.0.0.1:3000; }} {rest} }}\n"
        )
    };
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|module| format!("{module}_temp_path /run/nginx-{module};"));
    let main = format!(
        "events {{}}\nhttp {{ access_log /var/log/nginx/a; {} include sites/*; }}\n",
        temporary.concat()
    );
    machine.run("mkdir -p /etc/nginx/sites /var/log/nginx; chmod 600 /etc/shop.pem").success();
    write(&machine, "/etc/nginx/nginx.conf", &main);
    write(
        &machine,
        "/etc/nginx/sites/1",
        &server("www", "location /php { fastcgi_pass unix:/a; }"),
    );
    write(&machine, "/etc/nginx/sites/2", &server("shop", ""));
    serve(&machine, "nginx -g 'daemon off;'", 443);

    let password = "correct horse";
    let dialogue = [
        ("Import these sites", "yes"),
        ("Port 443 is in use", ""),
        ("Name of the admin", ""),
        ("Recipient", ""),
        ("New password of admin", password),
        ("Once more", password),
    ];
    let transcript =
        machine.run_interactive("timeout --foreground 200 hsm setup", &dialogue).success();
    println!("{transcript}");
    for expected in [
        "/etc/nginx/sites/1:3: refused: fastcgi_pass",
        "destroy /etc/shop.key",
        "does not serve 127.0.0.1:443 yet",
        "serving https://www.example.org:8443/",
    ] {
        assert!(transcript.contains(expected), "{expected}");
    }
    for name in ["www", "shop"] {
        for port in [443, 8443] {
            assert_served(
                &machine,
                &format!("/etc/{name}.pem"),
                &format!("{name}.example.org:{port}"),
            );
        }
    }
    let php = "curl -sSk --resolve www.example.org:8443:127.0.0.1 https://www.example.org:8443/php";
    assert_eq!(machine.run(php).success(), "403 Forbidden\n");
    assert!(read(&machine, PROXY).contains("\nlisten = [\"127.0.0.1:8443\"]\n"));
    machine.run("test -s /etc/www.key && ! grep -r PRIVATE /etc/hsm-proxy").success();

    wait::eventually("requests are logged", || {
        machine.run("grep /php /var/log/hsm-proxy/a.log").code == Some(0)
    });
    // The operator's own rule is not duplicated.
    machine.run("mv /etc/logrotate.d/hsm-proxy /etc/logrotate.d/own").success();

    // Later runs need neither the key files nor nginx's configuration.
    for removed in ["/etc/www.key /etc/shop.key", "/etc/nginx/nginx.conf"] {
        let again = machine.run(&format!("rm {removed}; hsm setup --output json")).json();
        assert_eq!(again["data"]["made"], json!([]), "{again}");
    }
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, pebble, python3"]
fn setup_resumes_after_each_mistake_and_gets_an_acme_certificate() {
    tool::require_all(["pebble", "pebble-challtestsrv"]);
    let machine = machine_without_systemd();
    self_signed(&machine, "site", "www.example.org");
    self_signed(&machine, "acme", "localhost");
    let site = "host = 'www.example.org'\nto = 'http://127.0.0.1:3000'\n";
    let admin = "admin-password-file = '/root/admin'\n";
    let acme = "certificate = 'acme'\n[acme]\nterms-agreed = true\nretry = '1s'\n\
                directory = 'https://localhost:14000/dir'\nca = '/etc/acme.pem'\n";
    let attempt = |parts: &[&str]| {
        write(&machine, ANSWERS, &parts.concat());
        machine.run(SETUP)
    };
    assert_fails(&attempt(&[site, "listen = ['0.0.0.0:3000']\n", acme]), 1, "set `listen`");
    let files = |certificate: &str, key: &str| {
        let files = format!("certificate-file = '{certificate}'\nkey-file = '{key}'\n");
        attempt(&[site, admin, "certificate = 'files'\n", &files])
    };
    for (output, code, expected) in [
        (files("acme.pem", "acme.key"), 65, "not for www.example.org"),
        (files("site.pem", "acme.key"), 65, "not the key of"),
        (files("site.key", "site.pem"), 65, "/etc/site.key: "),
        (attempt(&[&site.replace("http:", "ftp:"), acme]), 1, "ftp://127.0.0.1:3000"),
        (attempt(&[&site.replace("3000", "3000/app"), acme]), 1, "3000/app"),
        (attempt(&[site, acme, "retyr = '1s'"]), 1, "retyr"),
        (attempt(&[site, "admin = 'web'\n", acme]), 2, "name of a crypto user"),
    ] {
        assert_fails(&output, code, expected);
        assert_fails(&output, code, "fix /etc/first-site.toml");
        assert!(!output.stderr.contains("made ") && !output.stderr.contains("draft"), "{output:?}");
    }

    let custom_setting = "socket-dir = '/run/own/sockets'\n";
    machine.run("mkdir /etc/hsm-engine").success();
    write(&machine, ENGINE, custom_setting);
    let lines = assert_fails(&attempt(&[site, acme]), 73, "left alone");
    assert_eq!(read(&machine, ENGINE), custom_setting);
    write(&machine, ENGINE, &(lines + custom_setting));

    assert_fails(&attempt(&[site, acme]), 77, "add `admin-password-file`");
    let authority = json!({ "pebble": {
        "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
        "certificate": "/etc/acme.pem", "privateKey": "/etc/acme.key", "tlsPort": 443,
    }});
    write(&machine, "/etc/pebble.json", &authority.to_string());
    serve(&machine, "pebble-challtestsrv -defaultIPv6 '' -dns01 127.0.0.1:8053", 8053);
    // The ACME server is not running yet.
    write(&machine, ANSWERS, &[site, admin, acme].concat());
    wait::until("the reason is shown", TIMEOUT, || {
        let output = machine.run(&SETUP.replace("100", "2"));
        assert_ne!(output.code, Some(0), "{output:?}");
        let (_, error) = output.stderr.split_once("hsm: the ACME order for www.example.org")?;
        // The reason and the advice, without other lines of the log.
        assert!(output.code == Some(75) && error.lines().count() == 2, "{output:?}");
        error.contains("localhost").then_some(())
    });
    let pebble =
        "env PEBBLE_VA_NOSLEEP=1 pebble -config /etc/pebble.json -dnsserver 127.0.0.1:8053";
    serve(&machine, pebble, 14000);
    assert_eq!(set_up(&machine)["url"], "https://www.example.org/");
    let notes = machine.run(SETUP).stderr;
    assert!(notes.contains("account-restricted (restricted)") && notes.contains("CAA"), "{notes}");
    machine.run("curl -sS --cacert /etc/acme.pem https://localhost:15000/roots/0 >root").success();
    assert_served(&machine, "root", "www.example.org:443");

    // A restore serves the same certificate, without another order.
    let keygen = machine.run("hsm backup keygen --out /root/identity").success();
    let recipient = keygen.split('"').find(|word| word.starts_with("age1")).unwrap();
    let backup = format!("[backup]\ndirectory = '/var/lib/copies'\nrecipients = ['{recipient}']\n");
    write(&machine, ENGINE, &(read(&machine, ENGINE) + &backup));
    let stop = "for pid in $(cat /var/lib/hsm-proxy/*.pid /run/own/sockets/supervisor.pid); do \
                kill $pid; tail -s 0.1 --pid $pid -f /dev/null; done";
    machine.run(&format!("{stop}; install -d -o hsm-engine -m 700 /var/lib/copies")).success();
    set_up(&machine);
    wait::eventually("a backup", || machine.run("ls /var/lib/copies/*.age").code == Some(0));
    let certificate = "openssl s_client -connect 127.0.0.1:443 -servername www.example.org \
                       </dev/null | openssl x509";
    let before = machine.run(certificate).success();
    // The lost machine was one of a cluster. Here, its address is gone and its link's uid is taken.
    let listen = "listen-tcp = ['203.0.113.1:2223', '203.0.113.1:2224']\n";
    write(
        &machine,
        ENGINE,
        &[listen, &read(&machine, ENGINE), "[cluster]\nlink-uid = 500\n"].concat(),
    );
    let lose = format!(
        "useradd --system --uid 500 hsm-store-link
         install -D -o hsm-store-link -m 600 /dev/null /etc/hsm-store-link/link.key
         tar -cf /root/saved.tar /etc/hsm-* /var/lib/hsm-*; cp /var/lib/copies/*.age /root/backup
         userdel hsm-store-link; useradd --system --uid 500 other
         {stop}; rm -r /etc/hsm-* /var/lib/hsm-* /var/lib/copies /run/own"
    );
    machine.run(&lose).success();
    let restore =
        "hsm setup --restore /root/backup --saved /root/saved.tar --identity /root/identity";
    let stopped = machine.run(restore);
    for text in ["made    /etc/hsm-engine/unseal", "created /var/lib/copies", "see listen-tcp"] {
        assert!(stopped.stderr.contains(text), "{stopped:?}");
    }
    assert_fails(&stopped, 1, "run this command again");
    write(&machine, ENGINE, &read(&machine, ENGINE).replace("203.0.113.1", "127.0.0.1"));
    let restored = machine.run(restore);
    for text in ["made    cluster ", "a restored store is not shared"] {
        assert!(restored.stderr.contains(text), "{restored:?}");
    }
    let owner = machine.run("stat -c %U /etc/hsm-store-link/link.key").success();
    assert_eq!(owner, "hsm-store-link\n");
    let uid = machine.run("id -u hsm-store-link").success();
    assert!(read(&machine, ENGINE).ends_with(&format!("link-uid = {uid}")));
    assert_eq!(restored.success(), "serving https://www.example.org/\n");
    assert_eq!(machine.run(certificate).success(), before);
    assert_served(&machine, "root", "www.example.org:443");
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn installed_programs_are_tried_out_without_root_and_without_a_checkout() {
    let machine = machine();
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().display();
    machine.run(&format!("mount -t tmpfs tmpfs '{checkout}'")).success();
    machine.run("install -d -o nobody /media/empty").success();
    let dev = "runuser -u nobody -- env -i -C /media/empty /usr/local/bin/hsm-proxy dev";
    serve(&machine, &format!("{dev} --to http://127.0.0.1:3000"), 8443);
    wait::until("the proxy is ready", TIMEOUT, || machine.log().contains("\nready").then_some(()));
    assert_served(&machine, "/media/empty/.hsm-dev/ca.pem", "localhost:8443");
    machine.run("grep -A1 audit-retention /media/empty/.hsm-dev/engine.toml | grep mib").success();
}
