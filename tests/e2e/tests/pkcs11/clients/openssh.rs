//! OpenSSH: a CA, an agent, and logins.

use hsm_e2e::{Machine, tool};

use super::{DOC_PAGES, install};

const SSH: &str = "ssh -o StrictHostKeyChecking=accept-new";

#[test]
#[ignore = "needs privileged, systemd, iproute2, sshd, ssh-keygen"]
fn openssh_certifies_users_and_logs_them_in() {
    tool::require_all(["sshd", "ssh-keygen"]);
    let machine = Machine::with_pkcs11_library();
    install(&machine, "ssh", "chmod 700 /root && mkdir -m 700 /root/.ssh && ssh-keygen -A");
    machine.follow_doc_section(&DOC_PAGES, "## OpenSSH", &[]);
    machine.reboot();
    let login = |options: &str| {
        // No password is typed.
        let output =
            machine.run_in_terminal(&format!("{SSH} {options} root@127.0.0.1 echo inside"), "");
        assert!(
            output.stdout.contains("inside"),
            "{options}: {}\n{}",
            output.stdout,
            machine.log()
        );
    };
    login("-i operator");

    machine.follow_doc_section(&DOC_PAGES, "### Logins", &[]);
    machine
        .run(
            "ssh-keygen -D /usr/local/lib/libhsm_pkcs11.so | grep ' first$' > \
             /root/.ssh/authorized_keys",
        )
        .success();
    login("-o IdentityAgent=/run/agent");
    login("-I /usr/local/lib/libhsm_pkcs11.so");
}
