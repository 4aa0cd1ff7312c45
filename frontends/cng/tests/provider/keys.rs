//! The life cycle of keys, and the operations on them.

use std::fs;

use keycore_wire::{Attributes, KeyAlgorithm};
use windows_sys::Win32::Foundation::{
    NTE_BAD_DATA, NTE_BAD_KEY_STATE, NTE_BAD_KEYSET, NTE_BAD_SIGNATURE, NTE_BAD_TYPE, NTE_EXISTS,
    NTE_INVALID_HANDLE, NTE_INVALID_PARAMETER, NTE_NOT_SUPPORTED, NTE_PERM,
};
use windows_sys::Win32::Security::Cryptography::{
    AT_KEYEXCHANGE, AT_SIGNATURE, NCRYPT_ASYMMETRIC_ENCRYPTION_OPERATION, NCRYPT_CIPHER_OPERATION,
    NCRYPT_OVERWRITE_KEY_FLAG, NCRYPT_SIGNATURE_OPERATION,
};

use crate::caller::{Padding, Provider, number, text};
use crate::cluster::{BY_FILE, Cluster};
use crate::openssl::{SHA256, SHA384, SHA512, openssl, spki, verifies};
use crate::programs::assert_signs;

#[test]
fn the_provider_describes_itself_without_settings_or_engines() {
    let provider = Provider::open();
    let all = [("RSA", 3, 20), ("ECDSA_P256", 5, 16), ("ECDSA_P384", 5, 16), ("ECDSA_P521", 5, 16)];
    let all = all.map(|(name, class, operations)| (name.to_owned(), class, operations));
    assert_eq!(provider.algorithms(0), all);
    assert_eq!(provider.algorithms(NCRYPT_SIGNATURE_OPERATION), all);
    assert_eq!(provider.algorithms(NCRYPT_ASYMMETRIC_ENCRYPTION_OPERATION), all[..1]);
    assert_eq!(provider.algorithms(NCRYPT_CIPHER_OPERATION), []);
    assert_eq!(provider.supports("ECDSA_P521"), Ok(()));
    assert_eq!(provider.supports("ECDH_P256"), Err(NTE_NOT_SUPPORTED));
    assert_eq!(provider.get("Max Name Length"), Ok(number(255)));
    assert_eq!(provider.get("Security Descr Support"), Ok(number(0)));
    assert_eq!(provider.get("SmartCardReader"), Err(NTE_NOT_SUPPORTED));
    let draft = provider.create("RSA", None, 0).unwrap();
    assert_eq!(draft.get("Lengths", 0), Ok([2048, 4096, 1024, 2048].map(number).concat()));
}

#[test]
fn openssl_verifies_signatures_of_each_algorithm() {
    let cluster = Cluster::start();
    // The search for the primes of RSA-4096 has no upper bound.
    cluster.configure(&format!("{BY_FILE}timeout = '2m'"));
    let provider = Provider::open();
    for (algorithm, bits) in [
        ("RSA", 2048),
        ("RSA", 3072),
        ("RSA", 4096),
        ("ECDSA_P256", 256),
        ("ECDSA_P384", 384),
        ("ECDSA_P521", 521),
    ] {
        let name = format!("Schlüssel 🔑 {bits}");
        let draft = provider.create(algorithm, Some(&name), 0).unwrap();
        draft.set("Length", &number(bits), 0).unwrap();
        draft.finalize().unwrap().free().unwrap();

        let key = provider.key(&name).unwrap();
        assert_eq!((key.get("Name", 0), key.get("Length", 0)), (Ok(text(&name)), Ok(number(bits))));
        for (hash, digest) in [SHA256, SHA384, SHA512] {
            let pss = Padding::Pss(hash, digest.len() as u32);
            for (padding, is_pss) in
                [(Padding::Pkcs1(Some(hash)), false), (pss, algorithm == "RSA")]
            {
                let mut signature = key.sign(padding, digest).unwrap();
                assert!(verifies(&cluster, &key.public(), (hash, digest), is_pss, &signature));
                assert_eq!(key.verify(padding, digest, &signature), Ok(()), "{name} {hash}");
                signature[9] ^= 1;
                assert_eq!(key.verify(padding, digest, &signature), Err(NTE_BAD_SIGNATURE));
            }
        }
        let mut wrong = key.sign(Padding::Pkcs1(Some(SHA256.0)), SHA256.1).unwrap();
        wrong[9] ^= 1;
        assert!(!verifies(&cluster, &key.public(), SHA256, false, &wrong));
        key.delete().unwrap();
        assert_eq!(
            (key.free(), provider.key(&name)),
            (Err(NTE_INVALID_HANDLE), Err(NTE_BAD_KEYSET))
        );
    }
    assert_eq!(cluster.count_keys(), 3);
}

#[test]
fn existing_keys_are_listed_if_cng_supports_their_algorithm() {
    let cluster = Cluster::start();
    cluster.generate_key("edwards", KeyAlgorithm::Ed25519, Attributes::SIGN);
    cluster.generate_key("koblitz", KeyAlgorithm::Secp256k1, Attributes::SIGN);
    cluster.generate_key("mail", KeyAlgorithm::Rsa2048, Attributes::ENCRYPT);
    let expected =
        [("ec", "ECDSA_P256", 0), ("mail", "RSA", AT_KEYEXCHANGE), ("rsa", "RSA", AT_SIGNATURE)];
    let expected = expected.map(|(name, algorithm, spec)| (name.into(), algorithm.into(), spec));
    let provider = Provider::open();
    assert_eq!(provider.keys(0).unwrap(), expected);
    for name in ["aes", "edwards", "koblitz", "RSA"] {
        assert_eq!(provider.key(name), Err(NTE_BAD_KEYSET), "{name}");
    }
}

#[test]
fn a_name_is_overwritten_only_on_request_and_only_when_the_new_key_exists() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let old = provider.key("ec").unwrap();
    assert_eq!(provider.create("RSA", Some("ec"), 0), Err(NTE_EXISTS));
    let overwrite =
        || provider.create("ECDSA_P384", Some("ec"), NCRYPT_OVERWRITE_KEY_FLAG).unwrap();
    overwrite().free().unwrap();
    assert_signs(&cluster, old);

    let new = overwrite().finalize().unwrap();
    assert_eq!(provider.key("ec").unwrap().public(), new.public());
    assert_eq!((old.sign(Padding::None, SHA256.1), cluster.count_keys()), (Err(NTE_BAD_KEYSET), 3));

    // The name is taken between creation and finalization.
    let [first, second] = [(); 2].map(|()| provider.create("ECDSA", Some("twice"), 0).unwrap());
    assert_eq!((first.finalize(), second.finalize()), (Ok(first), Err(NTE_EXISTS)));

    cluster.hsm("key set-attribute rsa --off destroyable");
    let original = provider.key("rsa").unwrap();
    let draft = provider.create("ECDSA", Some("rsa"), NCRYPT_OVERWRITE_KEY_FLAG).unwrap();
    assert_eq!((draft.finalize(), original.delete()), (Err(NTE_PERM), Err(NTE_PERM)));
    assert_eq!(cluster.count_keys(), 4);
    assert_signs(&cluster, original);

    // Two keys have the name, and only the one that it resolves to can be deleted.
    cluster.generate_key("younger", KeyAlgorithm::P256, Attributes::SIGN);
    let twice = provider.key("twice").unwrap().public();
    cluster.hsm("key set-attribute younger --off destroyable");
    cluster.hsm("key set-names younger --own-id --label twice");
    let draft = provider.create("ECDSA", Some("twice"), NCRYPT_OVERWRITE_KEY_FLAG).unwrap();
    assert_eq!((draft.finalize(), cluster.count_keys()), (Err(NTE_PERM), 5));
    assert_eq!(provider.key("twice").unwrap().public(), twice);
}

#[test]
fn shared_keys_are_visible_only_if_enabled() {
    let cluster = Cluster::start();
    for command in [
        "key generate-asymmetric-pair ec --curve p256 --label theirs",
        "key share theirs --with web",
    ] {
        cluster.installation().as_user("ca", command).success();
    }
    assert_eq!(Provider::open().key("theirs"), Err(NTE_BAD_KEYSET));
    cluster.configure(&format!("{BY_FILE}shared-keys = true"));
    assert_signs(&cluster, Provider::open().key("theirs").unwrap());
}

#[test]
fn a_decryption_key_decrypts_openssl_ciphertexts() {
    let cluster = Cluster::start();
    cluster.generate_key("mail", KeyAlgorithm::Rsa2048, Attributes::ENCRYPT);
    let provider = Provider::open();
    let key = provider.key("mail").unwrap();
    fs::write(cluster.installation().path("public"), spki(&key.public())).unwrap();
    fs::write(cluster.installation().path("plain"), "a secret").unwrap();
    for hash in ["SHA1", "SHA256"] {
        let oaep =
            format!("rsa_padding_mode:oaep -pkeyopt rsa_oaep_md:{hash} -pkeyopt rsa_oaep_label:41");
        let encrypt = "pkeyutl -encrypt -pubin -keyform DER -inkey public -in plain -out sealed";
        openssl(&cluster, &format!("{encrypt} -pkeyopt {oaep}")).success();
        let sealed = fs::read(cluster.installation().path("sealed")).unwrap();
        let padding = Padding::Oaep(hash, b"A");
        assert_eq!(key.decrypt(padding, &sealed).unwrap(), b"a secret");
        assert_eq!(key.decrypt(Padding::Oaep(hash, b""), &sealed), Err(NTE_BAD_DATA));
        assert_eq!(key.decrypt(padding, &key.encrypt(padding, b"own").unwrap()).unwrap(), b"own");
        assert_eq!(provider.key("rsa").unwrap().decrypt(padding, &sealed), Err(NTE_PERM));
    }
    // This padding requires the attribute pkcs1-decrypt.
    assert_eq!(key.decrypt(Padding::Pkcs1(None), &[1; 256]), Err(NTE_PERM));
    assert_eq!(key.sign(Padding::Pkcs1(Some(SHA256.0)), SHA256.1), Err(NTE_PERM));
}

#[test]
fn unsupported_requests_are_refused_and_logged() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let rsa = provider.key("rsa").unwrap();
    let draft = provider.create("RSA", None, 0).unwrap();
    let signs = |padding, digest: &[u8]| rsa.sign(padding, digest).map(drop);
    let long = "ä".repeat(128);
    for (outcome, status, reason) in [
        (signs(Padding::Pkcs1(Some("SHA1")), &[1; 20]), NTE_NOT_SUPPORTED, "use SHA256"),
        (signs(Padding::Pkcs1(Some("MD5")), &[1; 16]), NTE_NOT_SUPPORTED, "not \"MD5\""),
        (signs(Padding::Pkcs1(None), &[1; 36]), NTE_BAD_DATA, "the DigestInfo of a SHA digest"),
        (signs(Padding::Pss("SHA256", 223), SHA256.1), NTE_NOT_SUPPORTED, "at most 222 bytes"),
        (signs(Padding::Pss("SHA384", 48), SHA256.1), NTE_BAD_DATA, "has 48 bytes"),
        (signs(Padding::None, SHA256.1), NTE_INVALID_PARAMETER, "BCRYPT_PAD_PKCS1 or"),
        (rsa.export("RSAFULLPRIVATEBLOB").map(drop), NTE_NOT_SUPPORTED, "only the public key"),
        (rsa.export("ECCPUBLICBLOB").map(drop), NTE_BAD_TYPE, "exported as ECCPUBLICBLOB"),
        (rsa.set("Length", &number(4096), 0), NTE_BAD_KEY_STATE, "already finalized"),
        (
            rsa.set("SmartCardPin", &text("pin-4711"), 0),
            NTE_NOT_SUPPORTED,
            "do not configure a PIN",
        ),
        (rsa.set("Name", &text("other"), 0), NTE_NOT_SUPPORTED, "\"Name\" can't be set"),
        (draft.set("Length", &number(1024), 0), NTE_NOT_SUPPORTED, "have 2048, 3072 or 4096"),
        (draft.export("PUBLICBLOB").map(drop), NTE_BAD_KEY_STATE, "not finalized"),
        (provider.create("DSA", None, 0).map(drop), NTE_NOT_SUPPORTED, "not \"DSA\""),
        (provider.create("RSA", Some(&long), 0).map(drop), NTE_INVALID_PARAMETER, "1 to 255 bytes"),
    ] {
        assert_eq!(outcome, Err(status), "{reason}");
        assert!(cluster.log().contains(reason), "{reason}: {}", cluster.log());
    }
    assert_eq!(rsa.set("Security Descr", &[1; 20], 4), Err(NTE_NOT_SUPPORTED));
    assert!(!cluster.log().contains("pin-4711"));
    assert_signs(&cluster, rsa);
}
