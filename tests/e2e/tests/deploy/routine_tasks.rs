//! Follows the manual's tasks for a machine in service: a commercial CA's certificate, removing a
//! site, changing admins, rescuing a deleted store, adding the KMS gateway and drop-ins, changing
//! the proxy's password, and uninstalling.

use hsm_e2e::page::{self, Step};
use hsm_e2e::{Machine, wait};

use crate::recovery::TYPED;
use crate::removal;
use crate::setup::{
    ANSWERS, PROXY, SETUP, assert_fails, assert_served, await_served, documented_answers, machine,
    read, write,
};

const PAGES: [&str; 5] = [
    include_str!("../../../../docs/audit-log.md"),
    include_str!("../../../../docs/certificates.md"),
    include_str!("../../../../docs/first-site.md"),
    include_str!("../../../../docs/operations.md"),
    include_str!("../../../../docs/users.md"),
];
const KMS_PAGE: &str = include_str!("../../../../docs/kms.md");
const PUBLIC_CA: &str = "## Use a public CA with a CSR";
const SITE: &str = "www.example.org:443";

/// Services, with the page that has lines for `systemctl edit`.
const DROP_INS: [(&str, &str); 2] = [
    ("hsm-engine", include_str!("../../../../docs/performance.md")),
    ("hsm-proxy", include_str!("../../../../docs/troubleshooting.md")),
];

/// Creates a root and an intermediate, and `./issue`, which turns `www.csr` into `www.crt`.
const CREATE_CA: &str = "\
    new='openssl req -x509 -newkey rsa:2048 -nodes' && \
    $new -subj /CN=root -keyout root.key -out root.pem && \
    $new -subj /CN=issuing -keyout ca.key -out www.ca-bundle -CA root.pem -CAkey root.key && \
    echo 'openssl x509 -req -in www.csr -copy_extensions copy -CA www.ca-bundle -CAkey ca.key \
          -outform der -out www.crt' >issue && chmod +x issue";

/// Waits until the proxy serves the leaf certificate of `www.pem`, with its intermediate.
fn await_certificate(machine: &Machine) {
    let expected = machine.run("openssl x509 -in www.pem").success();
    let connect = "openssl s_client -connect 127.0.0.1:443 -servername www.example.org </dev/null";
    wait::eventually("the new certificate is served", || {
        machine.run(connect).stdout.contains(&expected)
    });
    assert_served(machine, "root.pem", SITE);
}

fn install_certificates_of_a_public_ca(machine: &Machine) {
    machine.run(CREATE_CA).success();
    let csr_route = [("> www.csr", "> www.csr && ./issue"), ("openssl pkcs12", "# skipped")];
    machine.follow_doc_section(&PAGES, PUBLIC_CA, &csr_route);
    await_certificate(machine);

    let pfx = "openssl req -newkey rsa:2048 -nodes -keyout www.key -out www.csr -subj /CN=www \
         -addext subjectAltName=DNS:www.example.org && ./issue && \
         openssl x509 -in www.crt | openssl pkcs12 -export -inkey www.key -certfile www.ca-bundle \
         -passout pass:test -out www.pfx && rm www.crt";
    machine.run(pfx).success();
    let pfx_route = [
        ("hsm --user web key generate", "# skipped"),
        ("hsm --user web cert csr", "# skipped"),
        ("(openssl x509", "# skipped"),
        ("-in www.pfx", "-in www.pfx -passin pass:test"),
        ("--label www", "--label renewed"),
    ];
    machine.follow_doc_section(&PAGES, PUBLIC_CA, &pfx_route);
    await_certificate(machine);
}

/// Deletes `files` of the store. A key that is created afterwards must survive the rescue too.
fn rescue_the_store(machine: &Machine, files: &str, label: &str) {
    let web = "runuser -u hsm-proxy -- hsm --user web --peer key";
    machine.run(&format!("rm /var/lib/hsm-engine/{files}")).success();
    machine
        .run(&format!("{web} generate-asymmetric-pair ec --curve p256 --label {label}"))
        .success();
    let warns = || machine.run("hsm cluster info").stdout.contains("A deleted store");
    wait::eventually("the engines warn", warns);

    let Step::File { path, text, .. } = page::steps(&PAGES, "### A deleted store").remove(0) else {
        panic!("the section has no script");
    };
    write(machine, &path, &text);
    machine.run(&format!("sh {path}")).success();
    machine.await_engines();
    assert!(machine.run(&format!("{web} list")).success().contains(label));
    assert!(!warns());
    wait::eventually("the proxy is ready", || {
        machine.run("curl --fail http://127.0.0.1:9443/readyz").code == Some(0)
    });
    assert_served(machine, "root.pem", SITE);
}

/// Installs the gateway, and returns a command that creates a key through it.
fn add_the_kms_gateway(machine: &Machine) -> String {
    machine.follow_doc_section(&[KMS_PAGE], "### Without packages", &[]);
    let transcript = machine.follow_doc_section(
        &[KMS_PAGE],
        "## Setup",
        &[("sudo -u hsm-kms", "runuser -u hsm-kms --")],
    );
    let export = transcript.lines().find(|line| line.starts_with("export AWS")).unwrap();
    format!(
        "{export}; runuser -u hsm-proxy -- curl -sS --unix-socket /run/hsm-kms/kms.sock \
         --aws-sigv4 aws:amz:us-east-1:kms --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY \
         -H 'X-Amz-Target: TrentService.CreateKey' -H 'Content-Type: application/x-amz-json-1.1' \
         --data '{{}}' http://localhost/"
    )
}

/// Gives the proxy its first password, and then another one.
fn change_the_proxys_password(machine: &Machine) {
    let heading = "## Change the proxy's password";
    // The proxy does not watch the file yet.
    machine.follow_doc_section(&PAGES, heading, &[("sleep 5", "")]);
    let (_, section) = PAGES.iter().find_map(|page| page.split_once(heading)).unwrap();
    let setting = section.lines().find(|line| line.starts_with("password-file")).unwrap();
    let configuration = read(machine, PROXY);
    let (before, after) = configuration.split_once("[hsm]\n").unwrap();
    write(machine, PROXY, &format!("{before}[hsm]\n{setting}\n{after}"));
    // A login by uid would hide a wrong password.
    machine.run_in_terminal("hsm --user admin user set-peer-uid web --none", TYPED).success();
    machine.run("systemctl restart hsm-proxy").success();
    machine.follow_doc_section(&PAGES, heading, &[]);
    await_served(machine, "root.pem", SITE);
}

/// Adds the page's drop-in. Returns a command that fails unless all processes of the service have
/// the variable that it sets.
fn edit_service(machine: &Machine, service: &str, page: &str) -> String {
    let edit = format!("systemctl edit {service}");
    let block = page.split_once(&edit).unwrap().1.split("```").nth(1).unwrap();
    let lines = block.strip_prefix("ini\n").unwrap();
    write(machine, "/etc/editor", &format!("for file; do :; done; echo '{lines}' >\"$file\""));
    machine.run_in_terminal(&format!("SYSTEMD_EDITOR='sh /etc/editor' {edit}"), TYPED).success();
    machine.run(&format!("systemctl restart {service}")).success();
    let variable = lines.split_once("Environment=").unwrap().1.trim();
    format!(
        "set -e; main=$(systemctl show --property MainPID --value {service})
         for pid in $main $(cat /run/{service}/*.pid); do
             grep -qzxF '{variable}' /proc/$pid/environ
         done"
    )
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn the_documented_tasks_work_from_setup_to_uninstalling() {
    let machine = machine();
    write(&machine, ANSWERS, &documented_answers());
    machine.run(&format!("umask 077; echo {TYPED} >/root/hsm-admin.password; {SETUP}")).success();
    let with_one_site = read(&machine, PROXY);
    install_certificates_of_a_public_ca(&machine);

    write(&machine, ANSWERS, &documented_answers().replace("www.", "shop."));
    let lines = assert_fails(&machine.run(SETUP), 73, "has no site shop.example.org");
    write(&machine, PROXY, &format!("{with_one_site}{lines}"));
    machine.run(SETUP).success();
    assert_served(&machine, "/etc/hsm-proxy/ca.pem", "shop.example.org:443");
    write(&machine, PROXY, &with_one_site);
    machine.run("systemctl reload hsm-proxy && rm /etc/hsm-proxy/shop.example.org.pem").success();
    let label = [("LABEL", "shop.example.org --yes")];
    let before = machine.follow_doc_section(&PAGES, "## Remove a site", &label);
    assert!(before.contains("shop.example.org"), "{before}");
    wait::eventually("the key is deleted", || {
        let keys = machine.run("runuser -u hsm-proxy -- hsm --user web --peer key list").success();
        keys.contains("renewed") && !keys.contains("shop.example.org")
    });
    assert_served(&machine, "root.pem", SITE);

    machine.follow_doc_section(&PAGES, "## Add or remove an admin", &[]);
    let last = "hsm --user admin --password-file /root/hsm-admin.password user delete admin";
    assert_ne!(machine.run(last).code, Some(0));

    rescue_the_store(&machine, "store.db", "first");
    rescue_the_store(&machine, "store.db-wal", "second");
    rescue_the_store(&machine, "store.db*", "third");

    machine.follow_doc_section(&PAGES, "## Give an application access", &[]);
    let create_key = add_the_kms_gateway(&machine);
    change_the_proxys_password(&machine);
    let drop_in_checks = DROP_INS.map(|(service, page)| edit_service(&machine, service, page));
    machine.check_after_reboots(|| {
        await_served(&machine, "root.pem", SITE);
        for check in &drop_in_checks {
            machine.run(check).success();
        }
        machine.run("runuser -u billing -- hsm --user billing --peer key list").success();
        wait::eventually("the gateway creates a key", || {
            machine.run(&create_key).stdout.contains("KeyMetadata")
        });
    });

    removal::add_the_files_of_other_recipes(&machine);
    removal::remove_everything(&machine, &[TYPED]);
}
