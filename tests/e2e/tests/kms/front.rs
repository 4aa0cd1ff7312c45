//! XKS behind `hsm-proxy` with mutual TLS, as AWS KMS reaches it.

use hsm_e2e::{OpensslAuthority, run, tool};

use crate::fixture::Cluster;

const KMS: &str = "cks.kms.eu-west-1.amazonaws.com";

#[test]
fn xks_behind_the_proxy_accepts_only_the_kms_client_name() {
    let [curl, openssl] = tool::require_all(["curl", "openssl"]);
    let cluster = Cluster::start();
    let gateway = cluster.gateway("kms");
    let key = cluster.access_key("aws", "xks");
    let directory = cluster.installation.path("");
    let authority = OpensslAuthority::create(&openssl, &directory);
    let ca = cluster.installation.path("ca.crt");
    let settings = format!("client-auth = 'require'\nclient-ca = {ca:?}\nclient-names = ['{KMS}']");
    let proxy = cluster.proxy(&gateway, &settings);
    let health = |client: &str, options: &str| {
        let body = r#"{"requestMetadata":{"kmsRequestId":"1","kmsOperation":"KmsHealthCheck"}}"#;
        let line = format!(
            "--silent --show-error --include --cert {client}.crt --key {client}.key {options} \
             --aws-sigv4 aws:amz:eu-west-1:kms-xks-proxy --user {}:{} --data {body} \
             --header Content-Type:application/json https://localhost:{}/kms/xks/v1/health",
            key.id,
            key.secret,
            proxy.address.port()
        );
        run(cluster.command(&curl).args(line.split(' ')).arg("--cacert").arg(&proxy.ca))
    };
    for (common_name, dns_name, is_accepted) in [
        (KMS, "other.example", true),
        ("by-dns", &KMS.to_uppercase(), true),
        ("stranger", &format!("{KMS}.example"), false),
        ("wildcard", &KMS.replace("cks", "*"), false),
    ] {
        authority.issue(common_name, &format!("DNS:{dns_name}"), "clientAuth");
        let tls13 = health(common_name, "--http2 --tlsv1.3 --tls13-ciphers TLS_AES_256_GCM_SHA384");
        let tls12_options = "--http1.1 --tls-max 1.2 --ciphers ECDHE-ECDSA-AES256-GCM-SHA384";
        let tls12 = health(common_name, tls12_options);
        if is_accepted {
            for (response, start) in
                [(tls13.success(), "HTTP/2 200"), (tls12.success(), "HTTP/1.1 200")]
            {
                assert!(
                    response.starts_with(start) && response.contains("ekmFleetDetails"),
                    "{response}"
                );
            }
        } else {
            // curl exits with 35 if the handshake fails. In TLS 1.3, the client only finds out
            // afterwards.
            assert_eq!((tls12.code, &*tls13.stdout), (Some(35), ""), "{tls12:?} {tls13:?}");
        }
    }
}
