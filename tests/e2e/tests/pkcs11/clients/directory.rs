//! 389 Directory Server, with attribute encryption under a key in the engines.

use hsm_e2e::{Machine, tool, wait};

use super::{DOC_PAGES, create_ca, sign_csr};

/// Creates an instance in the way that Debian's package does.
const INSTANCE: &str = "cp /lib/systemd/system/dirsrv@.service \
                        /lib/systemd/system/dirsrv.target /etc/systemd/system/ && install -d -o \
                        dirsrv /var/lib/dirsrv /var/log/dirsrv /run/dirsrv && systemctl \
                        daemon-reload && printf '[general]\\nfull_machine_name = localhost\\n\
                        strict_host_checking = False\\n[slapd]\\ninstance_name = main\\n\
                        root_password = directory-manager\\nself_sign_cert = False\\n\
                        [backend-userroot]\\nsuffix = dc=example,dc=org\\ncreate_suffix_entry = \
                        True\\n' > main.inf && dscreate from-file main.inf";

const ENTRY: &str = "printf 'dn: cn=Ann,dc=example,dc=org\\nobjectClass: person\\nsn: Ann\\n\
                     description: written in the clear\\ntelephoneNumber: 555 0123456\\n' | \
                     ldapadd -Q -Y EXTERNAL -H ldapi://%2frun%2fdirsrv%2fslapd-main.socket";

#[test]
#[ignore = "variant of nss::certutil_generates_keys; \
            needs privileged, systemd, iproute2, 389-ds, nss"]
fn attributes_are_encrypted_and_read_again_after_a_restart() {
    tool::require_all(["ns-slapd", "ldapadd", "modutil", "curl", "openssl"]);
    let machine = Machine::with_pkcs11_library();
    machine.run(INSTANCE).success();
    machine.run("systemctl is-enabled dirsrv@main").success();
    machine.follow_doc_section(&DOC_PAGES, "## 389 Directory Server", &[]);
    create_ca(&machine);
    sign_csr(&machine, "ldap.csr", "ldap.pem");
    machine.follow_doc_section(&DOC_PAGES, "### Encrypted attributes", &[]);
    machine.run(ENTRY).success();
    machine.reboot_with_late_unseal();
    wait::eventually("the server has started", || {
        machine.run("systemctl is-active dirsrv@main").code == Some(0)
    });

    let read = "ldapsearch -Q -Y EXTERNAL -H ldapi://%2frun%2fdirsrv%2fslapd-main.socket -LLL -b \
                dc=example,dc=org cn=Ann telephoneNumber";
    let entry = machine.run(read).success();
    assert!(entry.contains("telephoneNumber: 555 0123456"), "{entry}\n{}", machine.log());
    // The server does not speak HTTP, but the TLS handshake uses the engine's key.
    let tls = machine.run(
        "curl --silent --verbose --max-time 30 --cacert ca.pem --resolve \
         ldap.example.org:636:127.0.0.1 https://ldap.example.org:636/",
    );
    assert!(tls.stderr.contains("SSL certificate verify ok"), "{}", tls.stderr);

    machine.run("systemctl stop dirsrv@main").success();
    let files = |text: &str| {
        machine.run(&format!("grep -rl '{text}' /var/lib/dirsrv/slapd-main/db/userroot")).stdout
    };
    assert_ne!(files("written in the clear"), "");
    assert_eq!(files("0123456"), "");
}
