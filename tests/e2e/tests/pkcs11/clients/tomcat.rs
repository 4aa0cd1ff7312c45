//! Tomcat as a service, with TLS.

use std::time::Duration;

use hsm_e2e::{Machine, tool, wait};

use super::{DOC_PAGES, create_ca, sign_csr};

/// Debian's service, with its directories as the package creates them.
const SERVICE: &str = "ln -s /lib/systemd/system/tomcat10.service /etc/systemd/system/ \
                       && install -d -o tomcat /var/log/tomcat10 /var/lib/tomcat10/webapps \
                       && ln -s /etc/tomcat10 /var/lib/tomcat10/conf \
                       && ln -s /var/log/tomcat10 /var/lib/tomcat10/logs \
                       && ln -s /var/cache/tomcat10 /var/lib/tomcat10/work \
                       && systemctl enable tomcat10";

/// A second port, whose key is not restricted to TLS handshakes.
const UNRESTRICTED_CONNECTOR: &str = "</Connector>
    <Connector port=\"8443\" SSLEnabled=\"true\">
      <SSLHostConfig>
        <Certificate certificateKeystoreType=\"PKCS11\" \
                     certificateKeystoreProvider=\"SunPKCS11-hsm\"
                     certificateKeystoreFile=\"NONE\" certificateKeyAlias=\"ordinary\" />
      </SSLHostConfig>
    </Connector>";

const HSM: &str = "runuser -u tomcat -- hsm --user tomcat --peer";

#[test]
#[ignore = "variant of java_serves_every_group; \
            needs privileged, systemd, iproute2, tomcat, opensc"]
fn tomcat_serves_with_a_tls_only_key_and_with_an_unrestricted_key() {
    tool::require_all(["/usr/share/tomcat10/bin/catalina.sh", "curl", "openssl", "pkcs11-tool"]);
    let machine = Machine::with_pkcs11_library();
    machine.run(SERVICE).success();
    machine.follow_doc_section(&DOC_PAGES, "## Tomcat", &[]);
    create_ca(&machine);
    sign_csr(&machine, "tomcat.csr", "tomcat.pem");

    machine
        .run(&format!("{HSM} key generate-asymmetric-pair rsa --label ordinary --usage sign"))
        .success();
    machine
        .run(&format!("{HSM} cert csr --key ordinary --dns www.example.org > ordinary.csr"))
        .success();
    sign_csr(&machine, "ordinary.csr", "ordinary.pem");
    machine.run(&format!("{HSM} object create --label ordinary --file - < ordinary.pem")).success();

    machine.follow_doc_section(
        &DOC_PAGES,
        "### With the certificate",
        &[("</Connector>", UNRESTRICTED_CONNECTOR)],
    );
    // Tomcat would start without its connectors, and never retry them.
    machine.reboot_with_late_unseal();
    let page = |port: u16, version: &str| {
        machine.run(&format!(
            "curl --silent --show-error --max-time 30 --cacert ca.pem --tlsv{version} --tls-max \
             {version} --output /dev/null --write-out '%{{http_code}}' --resolve \
             www.example.org:{port}:127.0.0.1 https://www.example.org:{port}/"
        ))
    };
    wait::until("Tomcat listens", Duration::from_secs(100), || {
        (page(8443, "1.2").code == Some(0)).then_some(())
    });
    for (port, version) in [(443, "1.2"), (443, "1.3"), (8443, "1.2"), (8443, "1.3")] {
        let response = page(port, version);
        assert_eq!(
            response.stdout,
            "404",
            "{port} {version}: {}\n{}",
            response.stderr,
            machine.log()
        );
    }
    // The TLS key signs nothing else.
    let sign = "pkcs11-tool --module /usr/local/lib/libhsm_pkcs11.so --token-label tomcat \
                --login --sign --mechanism ECDSA-SHA256 --input-file docs/README.md \
                --output-file /dev/null --label";
    let refused = machine.run(&format!("runuser -u tomcat -- {sign} tomcat"));
    assert!(
        refused.code != Some(0) && refused.stderr.contains("the engine refused"),
        "{refused:?}"
    );
}
