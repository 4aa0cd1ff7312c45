//! Without a configuration file, the library finds the engines as `hsm` does, and the PIN is
//! `user:password`.

use hsm_e2e::{Machine, tool};

const TOOL: &str = "pkcs11-tool --module /usr/local/lib/libhsm_pkcs11.so --token-label hsm --login";

#[test]
#[ignore = "needs privileged, systemd, iproute2, opensc"]
fn the_pin_names_the_user() {
    tool::require("pkcs11-tool");
    let machine = Machine::with_pkcs11_library();
    let prepare = "rm /etc/hsm/pkcs11.toml && (umask 077; echo with:a-colon-in-it > secret) && \
                   hsm --user admin user create bob --role crypto-user --new-password-file secret";
    machine.run(prepare).success();
    let bob = format!("{TOOL} --pin bob:with:a-colon-in-it");
    machine.run(&format!("{bob} --keypairgen --key-type EC:prime256v1 --label own")).success();
    machine.run("hsm --user bob --password-file secret key public own").success();

    for wrong in ["bob:another-password", "apps:with:a-colon-in-it", "without-any-user"] {
        let refused = machine.run(&format!("{TOOL} --pin {wrong} --list-objects"));
        assert!(refused.stderr.contains("CKR_PIN_INCORRECT"), "{wrong}: {refused:?}");
    }

    let elsewhere = format!("HSM_ENGINES=/run/elsewhere {bob} --list-objects");
    let refused = machine.run(&elsewhere);
    assert!(refused.code != Some(0) && refused.stderr.contains("/run/elsewhere"), "{refused:?}");
    machine.run("ln -s hsm-engine /run/elsewhere").success();
    let objects = machine.run(&elsewhere).success();
    assert!(objects.contains(" own") && !objects.contains(" first"), "{objects}");
}
