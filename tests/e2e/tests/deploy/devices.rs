//! From `hsm setup --device` to a page, with each kind of device; and `hsm setup --unseal`.

use hsm_e2e::{Machine, tool, wait};
use hsm_hosts::device::{TOKEN, TestDevice};
use serde_json::{Value, json};

use crate::key_machine::{add_proxy, boot_key_machine};
use crate::recovery::{RESTORE_COMMAND, TYPED, save};
use crate::setup::{
    ANSWERS, ENGINE, PROXY, SETUP, assert_fails, documented_answers, machine,
    machine_without_systemd, read, serve, write,
};

mod lifecycle;

const PKCS11_PAGE: &str = include_str!("../../../../docs/device-pkcs11.md");
const UNSEAL_PAGE: &str = include_str!("../../../../docs/auto-unseal.md");
const USERS: &str = include_str!("../../../../deploy/packaging/hsm-engine/sysusers.conf");

const ADMIN: &str = "hsm --user admin --password-file /root/hsm-admin.password";
const WEB: &str = "runuser -u hsm-proxy -- hsm --user web --peer";
const SOFTHSM: &str = "'pkcs11:token=prod?module-path=/usr/lib/softhsm/libsofthsm2.so'";
const SOFTHSM_CONF: &str = "SOFTHSM2_CONF=/etc/hsm-softhsm.conf";
const PIN: &str = "271828";
pub(crate) const RAW_TPM: &str = "swtpm:path=/media/tpm/socket";
const TPM: &str = "tabrmd:bus_type=session";
const TPM_BUS: &str = "DBUS_SESSION_BUS_ADDRESS=unix:path=/media/tpm/bus";
const RECOVERY: &str = "--recovery-dir /media/safe";

/// Adds the link, the package's users, the answers and a PIN file to a machine.
fn prepare(machine: Machine) -> Machine {
    write(&machine, ANSWERS, &documented_answers());
    write(&machine, "/etc/users.conf", USERS);
    machine.run("install -t /usr/local/bin target/release/hsm-device-link").success();
    let files = format!("mkdir /media/safe && umask 077 && echo {PIN} >/root/pin");
    machine.run(&format!("systemd-sysusers /etc/users.conf && {files}")).success();
    machine
}

/// Creates a SoftHSM token as its page describes.
fn create_token(machine: &Machine) {
    tool::require("softhsm2-util");
    machine.run("install -d -o hsm-device-link -m 700 /var/lib/hsm-device-link").success();
    machine.follow_doc_section(&[PKCS11_PAGE], "## SoftHSM", &[("hsm setup", ": ")]);
}

/// Starts a server in the background, and waits for its socket.
fn listen(machine: &Machine, line: &str, socket: &str) {
    machine.run(&format!("setsid {line} >>/run/device.log 2>&1 &")).success();
    wait::eventually(line, || machine.run(&format!("test -S {socket}")).code == Some(0));
}

pub(crate) fn start_tpm(machine: &Machine) {
    tool::require_all(["swtpm", "libtpm2_pkcs11.so.1", "tpm2", "tpm2-abrmd", "dbus-daemon"]);
    machine.run("mkdir /media/tpm").success();
    let swtpm = "swtpm socket --tpm2 --flags not-need-init,startup-clear --tpmstate \
                 dir=/media/tpm --server type=unixio,path=/media/tpm/socket \
                 --ctrl type=unixio,path=/media/tpm/socket.ctrl";
    listen(machine, swtpm, "/media/tpm/socket -a -S /media/tpm/socket.ctrl");
}

/// Starts tpm2-abrmd in place of the kernel's resource manager, with its limit of three keys.
fn start_resource_manager(machine: &Machine) {
    let bus = "<busconfig><listen>unix:path=/media/tpm/bus</listen><policy context='default'>\
               <allow user='*'/><allow own='*'/><allow send_destination='*'/>\
               <allow receive_sender='*'/></policy></busconfig>";
    write(machine, "/etc/tpm-bus.conf", bus);
    listen(machine, "dbus-daemon --nofork --config-file /etc/tpm-bus.conf", "/media/tpm/bus");
    let manager = format!("tpm2-abrmd --session --allow-root --tcti {RAW_TPM} -r 3");
    machine.run(&format!("{TPM_BUS} setsid {manager} >>/run/device.log 2>&1 &")).success();
    let probe = format!("{TPM_BUS} tpm2 getrandom --hex --tcti={TPM} 1");
    wait::eventually("the TPM answers", || machine.run(&probe).code == Some(0));
}

/// Runs setup with further options, and returns its report.
#[track_caller]
fn set_up(machine: &Machine, options: &str) -> Value {
    let output = machine.run(&format!("{SETUP} --output json {options}"));
    println!("{}", output.stderr);
    assert_eq!(output.code, Some(0), "{}\n{}", output.stdout, machine.log());
    output.json()["data"].take()
}

/// Waits until curl gets the page, with a handshake that is signed by this type of signature.
#[track_caller]
fn await_page(machine: &Machine, signature: &str) {
    let get = "curl -sS --cacert /etc/hsm-proxy/ca.pem --resolve www.example.org:443:127.0.0.1 \
               https://www.example.org/";
    let show = "openssl s_client -connect 127.0.0.1:443 -servername www.example.org </dev/null";
    wait::eventually(&format!("a page with {signature}"), || {
        machine.run(show).stdout.contains(&format!("Peer signature type: {signature}\n"))
            && machine.run(get).stdout == "a page\n"
    });
}

/// Checks that the site's key was generated in the device, and that the device signs for it.
#[track_caller]
fn assert_served_by_device(machine: &Machine, signature: &str) {
    let signatures = || {
        let engines = engines(machine);
        engines
            .iter()
            .map(|engine| engine["devices"][0]["signatures"].as_u64().unwrap())
            .sum::<u64>()
    };
    await_page(machine, signature);
    let before = signatures();
    await_page(machine, signature);
    assert!(signatures() >= before + 2);
    let key = machine.run(&format!("{WEB} --output json key info www.example.org")).json();
    let place = &key["data"]["device"];
    assert_eq!((&place["device"], &place["extractable"]), (&json!("main"), &json!(false)), "{key}");
}

/// Fetches the page with the P-384 key from setup, then replaces the key by an RSA key.
#[track_caller]
fn assert_both_key_types_serve(machine: &Machine) {
    assert_served_by_device(machine, "ECDSA");
    machine.run(&format!("{WEB} key set-attribute www.example.org --label old")).success();
    let generate = "key generate-asymmetric-pair rsa --modulus-size-bits 2048 --usage tls-server";
    machine.run(&format!("{WEB} --timeout 200 {generate} --label www.example.org")).success();
    machine.run("rm /etc/hsm-proxy/www.example.org.pem").success();
    assert_eq!(set_up(machine, "")["made"], json!(["/etc/hsm-proxy/www.example.org.pem"]));
    assert_served_by_device(machine, "RSA-PSS");
}

fn engines(machine: &Machine) -> Vec<Value> {
    let info: Value =
        serde_json::from_str(&machine.run("hsm --output json cluster info").stdout).unwrap();
    info["data"]["engines"].as_array().cloned().unwrap_or_default()
}

#[track_caller]
fn await_engines(machine: &Machine, what: &str, is_met: impl Fn(&Value) -> bool) {
    wait::eventually(what, || engines(machine).iter().filter(|engine| is_met(engine)).count() == 2);
}

#[track_caller]
fn await_state(machine: &Machine, state: &str) {
    await_engines(machine, state, |engine| engine["state"] == state);
}

/// Reloads the engines, and waits until both replicas are new and unsealed.
#[track_caller]
fn reload(machine: &Machine) {
    let old: Vec<_> = engines(machine).iter().map(|engine| engine["pid"].clone()).collect();
    machine.run("systemctl reload hsm-engine").success();
    await_engines(machine, "new replicas", |engine| {
        engine["state"] == "active" && !old.contains(&engine["pid"])
    });
}

/// Checks that no file of the services contains a share, or the content of a recovery file.
#[track_caller]
fn assert_no_unseal_secret_on_disk(machine: &Machine) {
    let search = |directories| {
        let patterns = "cat /media/safe/* | grep -rlF -f - -e hsm-unseal-share-";
        machine.run(&format!("{patterns} {directories}")).stdout
    };
    assert_ne!(search("/media/safe"), "");
    assert_eq!(search("/etc/hsm-* /etc/systemd /var/lib /var/log /root /run/services.log"), "");
    machine.run("test ! -e /etc/hsm-engine/unseal").success();
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3, softhsm"]
fn softhsm_serves_and_unseals_and_custodians_replace_it() {
    let machine = prepare(machine());
    create_token(&machine);
    let options = format!("--device {SOFTHSM} --device-env {SOFTHSM_CONF} --unseal device");
    let setup = format!("{SETUP} {options}");
    assert_fails(&machine.run(&setup), 2, "give --recovery-dir");
    assert_fails(&machine.run(&format!("{setup} {RECOVERY}")), 2, "give --pin-file");

    // A wrong PIN is kept, so that repeating the command does not try it again.
    machine.run("umask 077; echo 314159 >/root/wrong").success();
    let wrong = format!("{setup} {RECOVERY} --pin-file /root/wrong");
    assert_fails(&machine.run(&wrong), 1, "CKR_PIN_INCORRECT");
    let again = machine.run(&wrong);
    assert_fails(&again, 1, "remove /etc/hsm-device-link/main.pin");
    assert!(!again.stderr.contains("CKR_PIN_INCORRECT"), "{again:?}");
    assert_eq!(
        machine.run("ls /etc/hsm-device-link /media/safe/* /etc/hsm-engine/*").stdout,
        "/etc/hsm-device-link:\nmain.pin\n"
    );
    machine.run("rm /etc/hsm-device-link/main.pin").success();

    let dialogue = [("PIN of device main", PIN), ("Once more", PIN)];
    let transcript = machine.run_interactive(&setup, &dialogue).success();
    println!("{transcript}");
    assert!(transcript.contains("signatures a second"));
    let shares: Vec<_> =
        transcript.lines().filter(|line| line.starts_with("hsm-unseal-")).collect();
    assert_eq!(shares.len(), 3);
    for (index, share) in shares.iter().enumerate() {
        machine.run(&format!("echo {share} >/media/safe/{index}")).success();
    }
    assert!(read(&machine, PROXY).contains("new-connections-per-ip"));
    machine.run("systemctl is-enabled hsm-device-link@main").success();
    // The link measures its child in /proc, where the unit must not hide untraceable processes.
    let as_link = "nsenter -m -t $(systemctl show -P MainPID hsm-device-link@main) \
                   -S $(id -u hsm-device-link) -G $(id -g hsm-device-link)";
    machine.run(&format!("{as_link} cat /proc/1/statm")).success();
    let modes = machine.run("cd /etc/hsm-device-link; stat -c '%n %U %a' *").success();
    assert_eq!(
        modes,
        "main.pin hsm-device-link 600\nmain.toml root 644\nmain.unseal hsm-device-link 600\n"
    );
    assert_both_key_types_serve(&machine);
    assert_no_unseal_secret_on_disk(&machine);
    assert_eq!(set_up(&machine, &format!("{options} {RECOVERY}"))["made"], json!([]));
    assert_fails(&machine.run(&format!("{SETUP} --device tpm")), 73, "has another URI");
    let other_method = format!("{SETUP} --unseal tpm {RECOVERY}");
    assert_fails(&machine.run(&other_method), 1, "already have another unseal method");

    machine.reboot();
    await_state(&machine, "active");
    await_page(&machine, "RSA-PSS");

    let lose_device = "systemctl stop hsm-device-link@main hsm-engine && \
                       rm -r /var/lib/hsm-device-link/softhsm/* && \
                       systemctl start hsm-device-link@main hsm-engine";
    machine.run(lose_device).success();
    await_engines(&machine, "the link reports its failure", |engine| {
        engine["state"] == "sealed" && engine["devices"].to_string().contains("can't unseal")
    });
    machine.run("hsm cluster unseal --share-file /media/safe/0").success();
    machine.run("hsm cluster unseal --share-file /media/safe/2").success();
    await_state(&machine, "active");
}

#[test]
#[ignore = "variant of recovery::a_blank_machine_serves; \
            needs privileged, systemd, iproute2, python3, softhsm"]
fn a_restore_with_device_unsealing_resumes_after_a_password_reset() {
    let old = prepare(machine());
    create_token(&old);
    let device = format!("--device {SOFTHSM} --device-env {SOFTHSM_CONF} --pin-file /root/pin");
    set_up(&old, &format!("{device} --unseal device {RECOVERY}"));
    let new = machine();
    save(&old, "/var/lib/hsm-device-link", &new);
    let uids = old.run("id -u hsm-proxy; id -u hsm-device-link").success();
    drop(old);
    for uid in uids.lines() {
        new.run(&format!("useradd --system --uid {uid} other{uid}")).success();
    }
    new.run("mkdir /media/safe; install -t /usr/local/bin target/release/hsm-device-link")
        .success();

    let restore = format!("{RESTORE_COMMAND} {RECOVERY}");
    assert_fails(&new.run(&restore), 77, "hsm-engine reset-admin admin");
    new.follow_doc_section(&[UNSEAL_PAGE], "### Reset an admin's password", &[]);
    new.run_in_terminal(&restore, "correct horse battery staple").success();
    assert_served_by_device(&new, "ECDSA");
    new.reboot();
    await_state(&new, "active");
    await_page(&new, "ECDSA");
    assert_no_unseal_secret_on_disk(&new);
}

#[test]
#[ignore = "variant of devices::softhsm_serves_and_unseals; \
            needs privileged, systemd, iproute2, python3, swtpm"]
fn a_tpm_serves_and_unseals() {
    let machine = prepare(machine());
    start_tpm(&machine);
    start_resource_manager(&machine);
    let options = format!(
        "--device tpm --device-env TPM2_PKCS11_TCTI={TPM} --device-env {TPM_BUS} \
         --unseal device"
    );
    let report = set_up(&machine, &format!("{options} {RECOVERY}"));
    assert!(report["warnings"].to_string().contains("lost with this machine"), "{report}");
    assert_fails(&machine.run("hsm device add other tpm"), 1, "already a device");
    assert_both_key_types_serve(&machine);
    assert_no_unseal_secret_on_disk(&machine);
    machine.reboot();
    await_state(&machine, "active");
    await_page(&machine, "RSA-PSS");
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3, swtpm"]
fn systemd_unseals_with_the_same_tpm_whatever_the_boot_state() {
    let machine = prepare(machine());
    start_tpm(&machine);
    let variable = format!("SYSTEMD_TPM2_DEVICE={RAW_TPM}");
    write(
        &machine,
        "/etc/systemd/system.conf",
        &format!("[Manager]\nManagerEnvironment={variable}\n"),
    );
    machine.run("systemctl daemon-reload").success();
    let setup = format!("{variable} {SETUP}");
    let heading = "## With a TPM and systemd";
    machine.follow_doc_section(&[UNSEAL_PAGE], heading, &[("hsm setup", &setup)]);
    let allowed = machine.run("systemctl show -P DeviceAllow hsm-engine").success();
    assert!(allowed.contains("/dev/tpmrm0 rw"), "{allowed}");
    await_page(&machine, "ECDSA");
    assert_no_unseal_secret_on_disk(&machine);
    assert_eq!(set_up(&machine, "")["made"], json!([]));

    // systemd leaves sessions behind, which only a resource manager would close.
    let stop = format!(
        "systemctl stop hsm-engine && systemctl reset-failed && \
         for kind in -t -l -s; do tpm2 flushcontext --tcti={RAW_TPM} $kind; done"
    );
    machine.run(&stop).success();
    machine.reboot();
    await_page(&machine, "ECDSA");
    machine.run(&stop).success();
    let update = format!("tpm2 pcrextend --tcti={RAW_TPM} 7:sha256={}", "00".repeat(32));
    machine.run(&format!("{update} && systemctl start hsm-engine")).success();
    await_state(&machine, "active");
    machine.run(&stop).success();

    // A credential of an older release works until the boot state changes.
    let creds = format!("{variable} systemd-creds");
    let bind = format!(
        "{creds} encrypt --with-key=tpm2 --tpm2-pcrs=7 --name=unseal \
         /media/safe/hsm-unseal.secret /etc/hsm-engine/unseal.cred"
    );
    for line in [&bind, "systemctl start hsm-engine", &update, "! systemctl start hsm-engine"] {
        machine.run(line).success();
        machine.run(&stop).success();
    }
    let heading = "### Encrypt the secret again";
    machine.follow_doc_section(&[UNSEAL_PAGE], heading, &[("systemd-creds", &creds)]);
    await_state(&machine, "active");
    machine.run(&stop).success();
    machine.run(&update).success();
    machine.reboot();
    await_state(&machine, "active");

    let reset = format!(
        "{creds} decrypt --name=unseal /etc/hsm-engine/unseal.cred - | hsm-engine reset-admin \
         admin --unseal-file - --new-password-file /root/hsm-admin.password"
    );
    machine.run(&reset).success();

    // Another TPM can't decrypt the old credential, so the restore creates a new one.
    let new = prepare(self::machine());
    start_tpm(&new);
    write(&new, "/etc/systemd/system.conf", &read(&machine, "/etc/systemd/system.conf"));
    new.run("systemctl daemon-reload").success();
    save(&machine, "/etc/systemd/system/hsm-*.d", &new);
    let password = "--password-file /etc/saved/hsm-admin.password";
    new.run(&format!("{variable} {RESTORE_COMMAND} --unseal tpm {RECOVERY} {password}")).success();
    await_page(&new, "ECDSA");
    assert_no_unseal_secret_on_disk(&new);
    new.run(&stop).success();
    let credential = "/etc/hsm-engine/unseal.cred";
    write(&new, credential, &read(&machine, credential));
    new.run("! systemctl start hsm-engine").success();
}

#[test]
#[ignore = "variant of devices::softhsm_serves_and_unseals; \
            slow; needs privileged, systemd, iproute2, python3, softhsm, swtpm"]
fn a_key_machine_uses_a_device_and_offers_the_tpm() {
    let web = machine();
    let keys = prepare(boot_key_machine(&web));
    create_token(&keys);
    start_tpm(&keys);
    let variable = format!("SYSTEMD_TPM2_DEVICE={RAW_TPM}");
    let manager = format!("[Manager]\nManagerEnvironment={variable}\n");
    write(&keys, "/etc/systemd/system.conf", &manager);
    keys.run("systemctl daemon-reload").success();
    let device = format!("--device {SOFTHSM} --device-env {SOFTHSM_CONF} --pin-file /root/pin");
    let answers = [
        ("web machines reach", "192.0.2.7"),
        ("CA of your own", "yes"),
        ("Name of the admin", ""),
        ("Recipient", ""),
        ("TPM", "yes"),
        ("assword", TYPED),
        ("Once more", TYPED),
    ];
    let setup = format!("{variable} hsm setup --timeout 100 --engines-only {device}");
    assert!(keys.run_with_answers(&setup, &answers).success().contains("unseal.cred"));
    keys.run("test ! -e /etc/hsm-engine/unseal").success();

    add_proxy(&keys, "web1", &web);
    write(&web, ANSWERS, &documented_answers().replace("ca-password-file", "#"));
    web.run_with_answers(&format!("{SETUP} --join web1.join"), &answers).success();
    crate::setup::assert_served(&web, "/etc/hsm-proxy/ca.pem", "www.example.org:443");
    crate::setup::self_signed(&web, "shop", "shop.example.org");
    let files = "certificate = 'files'\ncertificate-file = 'shop.pem'\nkey-file = 'shop.key'\n";
    write(&web, ANSWERS, &format!("host = 'shop.example.org'\nto = 'unix:/a'\n{files}"));
    assert_fails(&web.run(SETUP), 77, "can't be imported into a device");
    let count =
        "pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --list-objects --type privkey";
    let objects =
        keys.run(&format!("{SOFTHSM_CONF} {count} --token-label prod --login --pin {PIN}"));
    assert_eq!(objects.success().matches("Private Key").count(), 1);
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3, softhsm"]
fn setup_falls_back_to_p256_only_if_the_device_refuses_p384() {
    const CKR_DEVICE_ERROR: u32 = 0x30;
    const CKR_CURVE_NOT_SUPPORTED: u32 = 0x140;
    let device = TestDevice::test_token();
    let machine = prepare(machine_without_systemd());
    let [directory, pin] = [device.path(""), device.pin_file()].map(|it| it.display().to_string());
    let module = "/usr/local/bin/libtest_token.so";
    let install = format!("install {} {module}; cp {pin} /root/pin", device.module().display());
    machine.run(&format!("{install}; chown -R hsm-device-link {directory}")).success();
    let mut options =
        format!("--device 'pkcs11:token={TOKEN}?module-path={module}' --pin-file /root/pin");
    for (name, value) in device.env() {
        options += &format!(" --device-env {name}={value}");
    }
    let site_key = || {
        let info = machine.run(&format!("{WEB} --output json key info www.example.org"));
        info.json()["data"]["algorithm"].take()
    };
    let remove_key = |code: u32| {
        machine.run(&format!("{WEB} key set-attribute www.example.org --label {code}")).success();
        machine.run("rm /etc/hsm-proxy/www.example.org.pem").success();
        device.faults(&format!("C_GenerateKeyPair fail {code} once"));
    };
    set_up(&machine, &options);
    assert_eq!(site_key(), "p384");

    remove_key(CKR_DEVICE_ERROR);
    wait::eventually("setup succeeds", || machine.run(SETUP).code == Some(0));
    assert_eq!(site_key(), "p384");

    remove_key(CKR_CURVE_NOT_SUPPORTED);
    let report = set_up(&machine, "").to_string();
    assert!(report.contains("P-256, which is no longer recommended"), "{report}");
    assert_served_by_device(&machine, "ECDSA");
    machine.run("rm /etc/hsm-proxy/www.example.org.pem").success();
    set_up(&machine, "");
    assert_eq!(site_key(), "p256");
}

#[test]
#[ignore = "variant of devices::softhsm_serves_and_unseals; \
            needs privileged, systemd, iproute2, python3, softhsm, p11-kit"]
fn without_systemd_a_network_token_serves_and_setup_restarts_its_link() {
    tool::require_all(["p11-kit", "pkcs11/p11-kit-client.so"]);
    let machine = prepare(machine_without_systemd());
    create_token(&machine);
    machine.run("install -d -o hsm-device-link /run/token").success();
    let server = format!(
        "runuser -u hsm-device-link -- env {SOFTHSM_CONF} p11-kit server --foreground --provider \
         /usr/lib/softhsm/libsofthsm2.so --name /run/token/socket pkcs11:token=prod"
    );
    listen(&machine, &server, "/run/token/socket");
    let options = "--device 'pkcs11:token=prod?module-name=p11-kit-client' --pin-file /root/pin \
                   --device-env P11_KIT_SERVER_ADDRESS=unix:path=/run/token/socket";

    let files = "certificate = 'files'\ncertificate-file = 'a'\nkey-file = 'b'\n";
    write(&machine, ANSWERS, &format!("host = 'a.example'\nto = 'unix:/a'\n{files}"));
    assert_fails(&machine.run(&format!("{SETUP} {options}")), 2, "can't be imported into a device");

    // This run stops before the admin exists. The next one lacks --device, but still uses it.
    write(&machine, ANSWERS, &documented_answers().replace("admin-password-file", "#"));
    let first = machine.run(&format!("{SETUP} {options} --unseal device {RECOVERY}"));
    assert_fails(&first, 77, "add `admin-password-file`");
    write(&machine, ANSWERS, &documented_answers());
    set_up(&machine, "");
    assert_both_key_types_serve(&machine);

    // As after a reboot.
    let link = "$(grep -la 'hsm-device-link.run.--config' /proc/[0-9]*/cmdline | cut -d / -f 3)";
    let stop = format!(
        "for pid in $(cat /run/hsm-engine/supervisor.pid) {link}; do \
         [ $pid = $$ ] || {{ kill $pid; tail -s 0.1 --pid $pid -f /dev/null; }}; done"
    );
    machine.run(&stop);
    let made = set_up(&machine, "")["made"].to_string();
    assert!(made.contains("service hsm-engine") && made.contains("service hsm-device-link@main"));
    assert_served_by_device(&machine, "RSA-PSS");
}

#[test]
#[ignore = "variant of devices::softhsm_serves_and_unseals; \
            needs privileged, systemd, iproute2, python3"]
fn a_kms_serves_and_unseals() {
    let machine = prepare(machine());
    let engine = "state-dir = '/media/kms/state'\nsocket-dir = '/media/kms/run'\nreplicas = 1\n\
                  unseal-file = '/media/kms/secret'\n";
    write(&machine, "/etc/kms-engine.toml", engine);
    let gateway = "listen = ['127.0.0.1:4599']\n[hsm]\nengines = ['/media/kms/run']\n";
    write(&machine, "/etc/kms.toml", gateway);
    machine.run("umask 077; mkdir /media/kms; openssl rand -hex 32 >/media/kms/secret").success();
    listen(
        &machine,
        "hsm-engine run --config /etc/kms-engine.toml",
        "/media/kms/run/engine-0.sock",
    );
    let hsm = |line: &str| machine.run(&format!("hsm --engine /media/kms/run {line}"));
    hsm("cluster init").success();
    hsm("cluster activate --new-password-file /media/kms/secret").success();
    let admin = "--user admin --password-file /media/kms/secret";
    hsm(&format!("{admin} user create kmsuser --role crypto-user --peer-uid 0")).success();
    let create = "kms access-key create --name link --actions '*' --keys '*'";
    let key = hsm(&format!("--user kmsuser --peer --output json {create}")).json();
    let [id, secret] = ["id", "secret"].map(|field| key["data"][field].as_str().unwrap());
    let credentials =
        format!("[default]\naws_access_key_id={id}\naws_secret_access_key={secret}\n");
    write(&machine, "/etc/aws", &credentials);
    machine.run("chmod 600 /etc/aws").success();
    serve(&machine, "target/release/hsm-kms run --config /etc/kms.toml", 4599);

    // Both of the link's default addresses are replaced by loopback ones.
    let options = "--device aws-kms:us-east-1 --device-env AWS_SHARED_CREDENTIALS_FILE=/etc/aws \
                   --device-env AWS_ENDPOINT_URL_KMS=http://127.0.0.1:4599 \
                   --device-env AWS_EC2_METADATA_SERVICE_ENDPOINT=http://127.0.0.1:4599";
    set_up(&machine, &format!("{options} --unseal device {RECOVERY}"));
    assert_both_key_types_serve(&machine);
    assert_no_unseal_secret_on_disk(&machine);
    machine.reboot();
    await_state(&machine, "active");
    await_page(&machine, "RSA-PSS");
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3, softhsm"]
fn a_device_is_added_to_a_running_cluster_and_takes_over_unsealing() {
    let machine = prepare(machine());
    create_token(&machine);
    set_up(&machine, "");
    assert_fails(&machine.run("hsm device check main"), 66, "hsm device add main");
    let add = format!("hsm device add main {SOFTHSM} --env {SOFTHSM_CONF} --pin-file /root/pin");
    assert_fails(&machine.run(&format!("runuser -u nobody -- {add}")), 77, "requires root");
    assert_fails(&machine.run(&add.replace("=prod", "=other")), 1, "prod");
    let added = machine.run(&format!("{add} --output json")).json();
    let table = added["data"]["engine_settings"].as_str().unwrap();
    write(&machine, ENGINE, &(read(&machine, ENGINE) + table));
    reload(&machine);
    await_engines(&machine, "the device is up", |engine| engine["devices"][0]["state"] == "up");
    machine.run(&format!("{ADMIN} device bind main --owner web")).success();
    machine.run(&format!("{WEB} key rotate www.example.org --grace 1h")).success();
    machine.run("rm /etc/hsm-proxy/www.example.org.pem").success();
    set_up(&machine, "");
    machine.run("systemctl restart hsm-proxy").success();
    assert_served_by_device(&machine, "ECDSA");

    let check = machine.run("hsm device check main --seconds 1").success();
    assert!(check.contains("rsa_pss_rsae_sha256") && check.contains("best setting"), "{check}");
    let missing = machine.run("hsm --output json device check main --key pkcs11:object=none");
    assert!(missing.code == Some(1) && missing.stdout.contains("\"ok\":false"), "{missing:?}");

    let wrap = "hsm device wrap-unseal main";
    assert_fails(&machine.run(&format!("{wrap} --share-file /root/pin")), 2, "give --secret-file");
    let heading = "### In an existing cluster";
    machine.follow_doc_section(&[UNSEAL_PAGE], heading, &[("hsm --user admin", ADMIN)]);
    let share = "--share-file /media/safe/unseal-1.share";
    assert_fails(&machine.run(&format!("{wrap} {share}")), 2, "exactly 2");
    assert_fails(&machine.run(&format!("{wrap} {share} {share}")), 2, "2");
    // Replacing the file keeps the previous one, however often that happens.
    let first = read(&machine, "/etc/hsm-device-link/main.unseal");
    for _ in 0..2 {
        let again = format!("{wrap} {share} --share-file /media/safe/unseal-3.share");
        assert!(machine.run(&again).success().contains("The previous file is now"));
    }
    assert_eq!(read(&machine, "/etc/hsm-device-link/main.unseal.old-1"), first);
    write(&machine, ENGINE, &format!("unseal = 'device'\n{}", read(&machine, ENGINE)));
    machine.run("rm /etc/hsm-engine/unseal").success();
    reload(&machine);
    await_page(&machine, "ECDSA");
    machine.reboot();
    await_page(&machine, "ECDSA");
}
