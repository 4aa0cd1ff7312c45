//! certutil and modutil of NSS.

use hsm_e2e::{Machine, tool};

use super::{DOC_PAGES, create_ca, sign_csr};

#[test]
#[ignore = "needs privileged, systemd, iproute2, nss"]
fn certutil_generates_keys_and_stores_their_certificates() {
    tool::require_all(["certutil", "modutil", "openssl"]);
    let machine = Machine::with_pkcs11_library();
    machine.follow_doc_section(&DOC_PAGES, "## NSS", &[]);
    create_ca(&machine);
    sign_csr(&machine, "mail.csr", "mail.pem");
    let certutil = |arguments: &str| {
        let common = "-d sql:/etc/hsm/nss -h apps -f /dev/null";
        machine.run(&format!("certutil {arguments} {common}")).success()
    };
    certutil("-A -n mail -t ,, -a -i mail.pem");
    let certificates = certutil("-L");
    for name in ["apps:mail", "apps:test"] {
        let line = certificates.lines().find(|line| line.starts_with(name));
        // The token has the private key, too.
        assert!(line.is_some_and(|line| line.ends_with("u,u,u")), "{certificates}");
    }
    assert_eq!(certutil("-K").matches("apps:").count(), 2, "keys are named by their certificates");
}
