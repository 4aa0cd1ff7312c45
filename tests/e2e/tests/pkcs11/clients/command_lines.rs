//! opensc, OpenSSL and GnuTLS.

use std::time::Duration;

use hsm_e2e::{Machine, tool, wait};

use super::DOC_PAGES;

const TOOL: &str = "pkcs11-tool --module /usr/local/lib/libhsm_pkcs11.so --token-label apps";

/// How openssl accesses the key `signer`.
struct KeyAccess {
    openssl: &'static str,
    /// The value of options such as `-key`.
    key: &'static str,
    form: &'static str,
    /// A port in the machine's network namespace.
    port: u16,
}

const PROVIDER: KeyAccess = KeyAccess {
    openssl: "env OPENSSL_CONF=/etc/ssl/hsm.cnf openssl",
    key: "signer.key",
    form: "PEM",
    port: 4433,
};

const ENGINE: KeyAccess = KeyAccess {
    openssl: "env OPENSSL_CONF=/etc/ssl/hsm-engine.cnf openssl",
    key: "'pkcs11:token=apps;object=signer' -engine pkcs11",
    form: "engine",
    port: 4434,
};

#[test]
#[ignore = "needs privileged, systemd, iproute2, opensc, gnutls, pkcs11-engine, pkcs11-provider"]
fn command_line_tools_sign_and_issue_certificates() {
    let programs =
        ["pkcs11-tool", "openssl", "p11tool", "engines-3/pkcs11.so", "ossl-modules/pkcs11.so"];
    tool::require_all(programs);
    let machine = Machine::with_pkcs11_library();
    // Two threads concurrently initialize the library and list its tokens.
    let threads = "--use-locking --test-threads IN:GI:SL:T0 --test-threads IL:GI:SL:T0:T0";
    let tests = machine.run(&format!("{TOOL} --test {threads}")).success();
    assert!(tests.contains("No errors"), "{tests}");
    machine.run(&format!("{TOOL} --test-fork")).success();

    let output = machine.follow_doc_section(&DOC_PAGES, "## pkcs11-tool", &[]);
    assert!(output.contains("Verified OK"), "{output}");
    let output = machine.follow_doc_section(&DOC_PAGES, "## OpenSSL", &[]);
    assert!(output.contains("CMS Verification successful"), "{output}");
    let verify = "openssl x509 -in signer.pem -noout -pubkey > signer.pub && openssl dgst -sha256 \
                  -verify signer.pub -signature text.sig text";
    machine.run(verify).success();
    machine.follow_doc_section(&DOC_PAGES, "### OpenSSL's engine", &[]);
    machine.run(verify).success();
    for access in [PROVIDER, ENGINE] {
        sign_with_openssl(&machine, &access);
        serve_with_openssl(&machine, &access);
    }

    machine.follow_doc_section(&DOC_PAGES, "## GnuTLS", &[]);
    machine.run("openssl verify -CAfile ca.pem ca.pem").success();
    let keys = machine.run("hsm --user apps --peer key list").success();
    for label in ["release", "signer", "ca"] {
        let line = keys.lines().find(|line| line.starts_with(&format!("{label} ")));
        assert!(line.is_some_and(|line| line.contains("engine")), "{label}: {keys}");
    }

    let output = machine.follow_doc_section(&DOC_PAGES, "### With a PIN", &[]);
    assert!(output.contains("Verified OK"), "{output}");
}

/// Signs with `req`, `x509` and `cms`. An openssl without the library verifies each result.
fn sign_with_openssl(machine: &Machine, KeyAccess { openssl, key, form, .. }: &KeyAccess) {
    for (sign, verify) in [
        (
            format!("req -new -subj /CN=own -key {key} -keyform {form} -out own.csr"),
            "req -in own.csr -noout -verify 2>&1 | grep 'verify OK'",
        ),
        (
            format!("x509 -req -in own.csr -CA signer.pem -CAkey {key} -CAkeyform {form} >own.pem"),
            "verify -CAfile signer.pem own.pem",
        ),
        (
            format!("cms -sign -in text -signer signer.pem -inkey {key} -keyform {form} >own.p7m"),
            "cms -verify -in own.p7m -CAfile signer.pem -purpose any",
        ),
    ] {
        machine.run(&format!("{openssl} {sign} && openssl {verify}")).success();
    }
}

/// Serves one connection with `s_server`.
fn serve_with_openssl(machine: &Machine, KeyAccess { openssl, key, form, port }: &KeyAccess) {
    let serve = format!(
        "trap '' HUP; setsid --fork {openssl} s_server -accept {port} -naccept 1 -www -cert \
         signer.pem -key {key} -keyform {form} </dev/null >server.log 2>&1"
    );
    machine.run(&serve).success();
    wait::until("s_server listens", Duration::from_secs(120), || {
        machine.run("cat server.log").stdout.contains("ACCEPT").then_some(())
    });
    let connect = format!("-connect localhost:{port} -CAfile signer.pem -verify_return_error");
    machine.run(&format!("echo | openssl s_client {connect}")).success();
}
