//! `deploy/chart/scripts/sites.sh` does not trust keys and objects owned by the proxy's user.

use std::fs;
use std::path::Path;

use hsm_e2e::{CommandOutput, Installation, InstallationOptions, binary, run, tool};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart/scripts/sites.sh");

fn cluster() -> Installation {
    let installation = Installation::start(InstallationOptions::default());
    installation.initialize();
    installation
}

fn script_as(installation: &Installation, user: &str, arguments: &str) -> CommandOutput {
    let programs = binary("hsm").parent().unwrap().display().to_string();
    let mut command = installation.command(Path::new("timeout"), &["100", "sh", SCRIPT]);
    command.args(arguments.split(' ')).env("SITE_USER", user).env("SECRETS", installation.path(""));
    command.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
    // With one replica, each command sees the result of the previous one at once.
    run(command.env("HSM_ENGINES", installation.socket(0)))
}

fn script(installation: &Installation, arguments: &str) -> CommandOutput {
    script_as(installation, "web", arguments)
}

#[track_caller]
fn assert_fails(output: &CommandOutput, expected: &str) {
    assert!(output.code == Some(65) && output.stdout.contains(expected), "{output:?}");
}

fn openssl(installation: &Installation, arguments: &str) {
    let arguments: Vec<_> = arguments.split(' ').collect();
    run(&mut installation.command(&tool::require("openssl"), &arguments)).success();
}

/// Creates `other.key` and `other.pem`, a CA outside the engines.
fn create_other_ca(installation: &Installation) {
    openssl(installation, "genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out other.key");
    openssl(installation, "req -x509 -key other.key -subj /CN=other -out other.pem");
}

/// Creates the CA as earlier versions did, and returns its certificate.
fn create_old_ca(installation: &Installation) -> String {
    installation
        .as_user("ca", "key generate-asymmetric-pair ec --curve p384 --label site-ca")
        .success();
    let init =
        ["cert", "ca-init", "--key", "site-ca", "--cn", "hsm-proxy sites", "--out", "old.pem"];
    installation.as_user("ca", &init[..]).success();
    fs::read_to_string(installation.path("old.pem")).unwrap()
}

/// Stores a file as an object of the user web, as a compromised proxy could.
fn plant(installation: &Installation, label: &str, file: &str) {
    installation.as_user("web", &format!("object create --label {label} --file {file}")).success();
}

fn delete(installation: &Installation, label: &str) {
    installation.as_user("web", &format!("object delete {label} --yes")).success();
}

#[test]
fn the_ca_certificate_moves_to_the_user_ca_and_web_cannot_replace_it() {
    let installation = cluster();
    let old = create_old_ca(&installation);
    plant(&installation, "site-ca", "old.pem");
    script(&installation, "issue www www-1 a.test").success();
    assert_eq!(installation.as_user("ca", "object show site-ca").success(), old);
    assert!(!installation.as_user("web", "object list").success().contains("site-ca"));

    create_other_ca(&installation);
    plant(&installation, "site-ca", "other.pem");
    assert!(
        script(&installation, "issue www www-1 a.test").success().contains("warning: ignoring")
    );
    script(&installation, "fetch site-ca ca.pem").success();
    assert_eq!(fs::read_to_string(installation.path("ca.pem")).unwrap(), old);
    script(&installation, "fetch www-1 www.pem").success();
    openssl(&installation, "verify -CAfile ca.pem www.pem");
}

#[test]
fn a_forged_ca_certificate_is_not_migrated() {
    let installation = cluster();
    create_old_ca(&installation);
    create_other_ca(&installation);
    // The second forgery has the CA's public key, but not its signature.
    installation.as_user("ca", "key public site-ca --out ca.pub").success();
    fs::write(installation.path("extensions"), "basicConstraints=CA:TRUE").unwrap();
    let forge = "x509 -new -subj /CN=other -key other.key -force_pubkey ca.pub -extfile extensions";
    openssl(&installation, &format!("{forge} -out forged.pem"));
    for file in ["other.pem", "forged.pem"] {
        plant(&installation, "site-ca", file);
        assert_fails(&script(&installation, "issue www www-1 a.test"), "failed its check");
        assert!(!installation.as_user("ca", "object list").success().contains("site-ca"));
        delete(&installation, "site-ca");
    }
    // Clients that have the original certificate accept what is issued afterwards.
    script(&installation, "issue www www-1 a.test").success();
    script(&installation, "fetch www-1 www.pem").success();
    openssl(&installation, "verify -CAfile old.pem www.pem");
}

#[test]
fn keys_that_may_have_a_copy_are_not_certified() {
    let installation = cluster();
    create_other_ca(&installation);
    let generate = "key generate-asymmetric-pair ec --curve p256";
    installation
        .as_user("web", "key import --usage tls-server --label imported --file other.key")
        .success();
    installation
        .as_user("web", &format!("{generate} --label exported --with extractable"))
        .success();
    installation.as_user("web", "key set-attribute exported --off extractable").success();
    for key in ["imported", "exported"] {
        assert_fails(
            &script(&installation, &format!("issue {key} shop-1 a.test")),
            "a copy may exist",
        );
    }
    assert!(!installation.as_user("web", "object list").success().contains("shop-1"));
}

#[test]
#[ignore = "slow"]
fn certificates_found_by_their_label_are_checked() {
    let installation = cluster();
    create_other_ca(&installation);
    script(&installation, "issue www www-1 a.test").success();
    script(&installation, "fetch site-ca ca.pem").success();
    script(&installation, "fetch www-1 other-host.pem").success();
    installation.as_user("web", "cert csr --key www --dns b.test --out www.csr").success();
    let sign = "x509 -req -in www.csr -CA other.pem -CAkey other.key -copy_extensions copy";
    openssl(&installation, &format!("{sign} -out other-issuer.pem"));
    installation
        .as_user("web", "key import --usage tls-server --label imported --file other.key")
        .success();
    installation
        .as_user("web", "cert csr --key imported --dns b.test --out imported.csr")
        .success();
    let issue = "cert issue --csr imported.csr --issuer ca.pem --issuer-key site-ca";
    installation.as_user("ca", &format!("{issue} --out imported.pem")).success();
    for (file, expected) in [
        ("other-host.pem", "is not for b.test"),
        ("other-issuer.pem", "not issued by this CA"),
        ("imported.pem", "a copy may exist"),
    ] {
        plant(&installation, "www-2", file);
        assert_fails(&script(&installation, "issue www www-2 b.test"), expected);
        delete(&installation, "www-2");
    }

    plant(&installation, "www-2", "imported.pem");
    assert_fails(&script(&installation, "fetch www-2 served.pem"), "a copy may exist");
    let both =
        ["other-host.pem", "imported.pem"].map(|file| fs::read(installation.path(file)).unwrap());
    fs::write(installation.path("both.pem"), both.concat()).unwrap();
    installation
        .as_user("web", "object create --class data --label www-3 --file both.pem")
        .success();
    assert_fails(&script(&installation, "fetch www-3 served.pem"), "more than one certificate");
    assert!(!installation.path("served.pem").exists());
}

#[test]
fn the_key_of_the_kms_proxy_is_out_of_the_reach_of_web() {
    let installation = cluster();
    fs::copy(installation.path("ca"), installation.path("kmsproxy")).unwrap();
    let create = "user create kmsproxy --role crypto-user --new-password-file kmsproxy";
    installation.as_user("alice", create).success();
    script_as(&installation, "kmsproxy", "issue hsm-kms hsm-kms-1 kms.test").success();
    script_as(&installation, "kmsproxy", "fetch hsm-kms-1 kms.pem").success();
    installation.as_user("kmsproxy", "cert check --file kms.pem --key hsm-kms").success();
    assert_eq!(installation.as_user("web", "cert check --file kms.pem").code, Some(65));
}
