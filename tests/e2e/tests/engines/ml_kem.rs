//! `hsm` and OpenSSL agree on the secrets and the key files of ML-KEM.

use std::fs;

use hsm_e2e::{Arguments, Installation, InstallationOptions, run, tool};

#[test]
#[ignore = "needs openssl-4"]
fn openssl_agrees_on_secrets_and_key_files() {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    cluster.with_password("web", "login").success();
    let program = tool::from_environment("openssl-4", "openssl");
    let openssl = |line: &str| run(&mut cluster.command(&program, &line.list())).success();
    let hsm = |line: &str| cluster.hsm(&format!("--user web {line}")).success();
    let take = |name: &str| {
        let bytes = fs::read(cluster.path(name)).unwrap();
        fs::remove_file(cluster.path(name)).unwrap();
        bytes
    };
    let assert_same_secret = || {
        assert_eq!(take("sent"), take("received"));
        take("ciphertext");
    };
    // OpenSSL opens what the engine wraps for this key.
    openssl("genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out rsa.key");
    openssl("pkey -in rsa.key -pubout -out rsa.pub");
    cluster.as_user("alice", "user trusted-keys web --add rsa.pub").success();

    for (set, form) in [(512, "seed-only"), (768, "seed-priv"), (1024, "priv-only")] {
        let formats = format!("-provparam ml-kem.output_formats={form}");
        openssl(&format!("genpkey -algorithm ML-KEM-{set} {formats} -out their.key"));
        openssl("pkey -in their.key -pubout -out their.pub");
        hsm("crypto encapsulate --public-key their.pub --ciphertext-out ciphertext --out sent");
        openssl("pkeyutl -decap -inkey their.key -in ciphertext -secret received");
        assert_same_secret();

        let usage = "--usage encrypt --with readable-secrets,extractable";
        hsm(&format!("key import --label imported-{set} --file their.key {usage}"));
        let generate = format!("key generate-asymmetric-pair ml-kem --parameter-set {set}");
        hsm(&format!("{generate} --label generated-{set} {usage}"));
        for key in [format!("generated-{set}"), format!("imported-{set}")] {
            hsm(&format!("key public {key} --force --out our.pub"));
            openssl("pkeyutl -encap -pubin -inkey our.pub -out ciphertext -secret sent");
            hsm(&format!(
                "crypto decapsulate --key {key} --ciphertext-file ciphertext --out received"
            ));
            assert_same_secret();

            let mechanism = "--mechanism rsa-aes-sha256";
            hsm(&format!("key wrap {key} --public-key rsa.pub {mechanism} --out wrapped"));
            let wrapped = take("wrapped");
            fs::write(cluster.path("head"), &wrapped[..256]).unwrap();
            fs::write(cluster.path("tail"), &wrapped[256..]).unwrap();
            let oaep = "-pkeyopt rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:sha256";
            openssl(&format!("pkeyutl -decrypt -inkey rsa.key {oaep} -in head -out aes"));
            let aes = data_encoding::HEXLOWER.encode(&take("aes"));
            openssl(&format!("enc -d -id-aes256-wrap-pad -iv a65959a6 -K {aes} -in tail -out der"));
            hsm(&format!("crypto encapsulate --key {key} --ciphertext-out ciphertext --out sent"));
            openssl("pkeyutl -decap -inkey der -in ciphertext -secret received");
            assert_same_secret();
        }
        assert_eq!(take("our.pub"), take("their.pub"));
    }
}

#[test]
fn a_shared_secret_can_stay_in_the_engine() {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    cluster.with_password("web", "login").success();
    let hsm = |line: &str| cluster.hsm(&format!("--user web --output json {line}"));
    hsm("key generate-asymmetric-pair ml-kem --label kem").success();
    let derive = |label: &str, rest: &str| {
        hsm(&format!("crypto derive --key kem --usage encrypt --label {label} --mechanism {rest}"))
    };
    let sent = derive("sent", "encapsulate --ciphertext-out ciphertext").json();
    let ciphertext = fs::read(cluster.path("ciphertext")).unwrap();
    assert_eq!(sent["data"]["ciphertext"], data_encoding::BASE64.encode(&ciphertext));
    derive("received", "decapsulate --ciphertext-file ciphertext").success();
    hsm("crypto encrypt --key sent --data-file ciphertext --out sealed").success();
    hsm("crypto decrypt --key received --data-file sealed --out opened").success();
    assert_eq!(fs::read(cluster.path("opened")).unwrap(), ciphertext);

    // The recipient may still need the first ciphertext.
    assert_eq!(derive("second", "encapsulate --ciphertext-out ciphertext").code, Some(2));
    assert_ne!(hsm("key info second").code, Some(0));
    let refused =
        cluster.hsm("--user web crypto decapsulate --key kem --ciphertext-file ciphertext");
    assert!(refused.stderr.contains("readable-secrets"), "{refused:?}");
}
