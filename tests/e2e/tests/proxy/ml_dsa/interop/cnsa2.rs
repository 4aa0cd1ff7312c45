//! MLKEM1024, and `tls.preset = "cnsa2"`.

use std::fs;
use std::process::Stdio;

use hsm_e2e::front::replace;
use hsm_e2e::wait;

use super::{Fixture, assert_contains, client_auth, get, openssl, request};

const PRESET: &str = "[tls]\npreset = 'cnsa2'\n";

#[test]
#[ignore = "needs openssl-4"]
fn cnsa2_admits_only_its_algorithms() {
    let mut fixture = Fixture::start();
    fixture.ca("root", "87", None);
    fixture.ca("weak-root", "65", None);
    fixture.server("site", "87", "root");
    fixture.server("weak-key", "65", "root");
    fixture.server("weak-issuer", "87", "weak-root");
    for (name, set, ca) in
        [("client", "87", "root"), ("weak", "65", "root"), ("far", "87", "weak-root")]
    {
        request(&fixture, name, set);
        fixture.issue("issue-client", name, ca);
    }
    let directory = fixture.engines.path("directory");
    fs::create_dir(&directory).unwrap();
    for (host, name) in [("good", "site"), ("bad", "weak-key")] {
        fs::copy(fixture.pem(name), directory.join(format!("{host}.example.org.pem"))).unwrap();
    }
    let both_roots = ["root", "weak-root"].map(|name| fs::read(fixture.pem(name)).unwrap());
    fs::write(fixture.pem("both"), both_roots.concat()).unwrap();
    let mutual = client_auth(&fixture).replace("root.pem", "both.pem");
    let tables = format!(
        "{}{}[[site]]\nhost = '*'\ncert = '{}/'\nto = 'respond:200'\nbody = 'looked up'\n",
        fixture.site("open", &["site"], ""),
        fixture.site("mutual", &["site"], &mutual),
        directory.display(),
    );
    fixture.proxy.http3 = true;
    fixture.serve(&tables);
    let get = |site, options: &str| {
        get(&fixture, fixture.address(), site, &format!("-CAfile root.pem {options}"))
    };

    // The default preset has the group too. Its sessions and connections don't outlive it.
    let before =
        get("open", "-groups MLKEM1024 -ciphersuites TLS_AES_256_GCM_SHA384 -sess_out old");
    assert_contains(&before, &["group: MLKEM1024", "page of open"]);
    assert_contains(
        &get("open", "-groups MLKEM1024 -sess_in old -ciphersuites TLS_AES_256_GCM_SHA384"),
        &["Reused, "],
    );
    let mut connection = fixture.proxy.connect("open.example.org", &fixture.pem("root")).unwrap();
    let file = fixture.engines.path("proxy.toml");
    let text = fs::read_to_string(&file).unwrap() + PRESET;
    replace(&file, &text);
    wait::eventually("the preset closes the connection", || connection.request().is_err());
    let after = get("open", "-groups MLKEM1024 -sess_in old -sess_out new");
    assert_contains(&after, &["New, TLSv1.3", "TLS_AES_256_GCM_SHA384", "mldsa87", "page of open"]);
    assert_contains(&get("open", "-groups MLKEM1024 -sess_in new"), &["Reused, ", "page of open"]);

    for (site, options, expected) in [
        ("open", "-groups X25519MLKEM768:MLKEM1024", "page of open"),
        ("open", "-groups X25519MLKEM768:X25519:P-384", "handshake failure"),
        ("open", "-groups MLKEM1024 -ciphersuites TLS_AES_128_GCM_SHA256", "handshake failure"),
        ("open", "-tls1_2", "protocol version"),
        ("good", "-groups MLKEM1024", "looked up"),
        ("bad", "-groups MLKEM1024", "internal error"),
        ("mutual", "-groups MLKEM1024 -cert client.pem -key client.key", "page of mutual"),
        ("mutual", "-groups MLKEM1024 -cert weak.pem -key weak.key", "certificate required"),
        ("mutual", "-groups MLKEM1024 -cert far.pem -key far.key", " alert "),
    ] {
        let output = get(site, options);
        assert_contains(&output, &[expected]);
        let is_served = expected.starts_with("page") || expected == "looked up";
        assert_eq!(output.contains("200 OK"), is_served, "{output}");
    }
    let quic = |suites: &str| {
        let command = format!(
            "s_client -quic -alpn h3 -groups MLKEM1024 -CAfile root.pem -ciphersuites {suites} \
             -servername open.example.org -connect {}",
            fixture.address()
        );
        let output = openssl(&fixture, &command).stdin(Stdio::null()).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert_contains(
        &quic("TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384"),
        &["mldsa87", "TLS_AES_256_GCM_SHA384", "Verification: OK"],
    );
    assert_contains(&quic("TLS_AES_128_GCM_SHA256"), &["no peer certificate available"]);

    let weak_ca = client_auth(&fixture).replace("root.pem", "weak-root.pem");
    let sites = [
        fixture.site("a", &["site", "weak-key"], ""),
        fixture.site("b", &["weak-issuer"], ""),
        fixture.site("c", &["site"], &weak_ca),
    ];
    replace(&file, text.clone() + &sites.concat());
    let report = fixture.proxy.check();
    assert_eq!(report.code, Some(1));
    for name in ["weak-key", "weak-issuer", "weak-root", "bad.example.org"] {
        assert_contains(&report.stdout, &[&format!("{name}.pem: tls.preset = \"cnsa2\"")]);
    }
    assert!(!report.stdout.contains("add a classical"), "{report:?}");
    let acme =
        "[acme]\nterms-agreed = true\n[[site]]\nhost = 'a'\ncert = 'acme'\nto = 'respond:200'";
    for (tables, expected) in [
        (fixture.site("a", &["site"], "min-tls = '1.2'"), "has no TLS 1.2"),
        (acme.to_owned(), "acme.key-type = \"ml-dsa-87\""),
    ] {
        replace(&file, text.clone() + &tables);
        assert_contains(&fixture.proxy.check().stderr, &[expected]);
    }
}
