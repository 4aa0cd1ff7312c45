//! Call sequences of real applications that are reported to fail with another provider. The numbers
//! are issues of GoogleCloudPlatform/kms-integrations. 32-bit programs are tested in `wine`.

use std::fs;

use windows_sys::Win32::Foundation::{
    NTE_BAD_DATA, NTE_BAD_KEYSET, NTE_BAD_PUBLIC_KEY, NTE_INVALID_HANDLE, NTE_NOT_FOUND,
};
use windows_sys::Win32::Security::Cryptography::{
    AT_KEYEXCHANGE, AT_SIGNATURE, BCRYPT_PAD_PKCS1, NCRYPT_ALLOW_DECRYPT_FLAG,
    NCRYPT_ALLOW_EXPORT_FLAG, NCRYPT_ALLOW_SIGNING_FLAG, NCRYPT_MACHINE_KEY_FLAG,
    NCRYPT_PERSIST_FLAG, NCRYPT_PERSIST_ONLY_FLAG, NCRYPT_SILENT_FLAG,
};

use crate::caller::{Key, Padding, Provider, number, text};
use crate::cluster::Cluster;
use crate::openssl::{SHA256, openssl, spki, verifies};

/// Signs as most applications do, and verifies the signature with OpenSSL.
#[track_caller]
pub(crate) fn assert_signs(cluster: &Cluster, key: Key) {
    let signature = key.sign(Padding::Pkcs1(Some(SHA256.0)), SHA256.1).unwrap();
    assert!(verifies(cluster, &key.public(), SHA256, false, &signature));
}

/// Issues 41 and 67 of kms-integrations.
#[test]
fn dotnet_sign_rdpsign_and_certutil_open_keys_with_any_legacy_spec() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    // certutil -repairstore sets a property of the provider first.
    provider.set("HWND Handle", &0_usize.to_ne_bytes()).unwrap();
    for (name, spec) in [("rsa", 0), ("ec", 0), ("rsa", AT_KEYEXCHANGE), ("ec", AT_SIGNATURE)] {
        assert_signs(&cluster, provider.key_with(name, spec, NCRYPT_SILENT_FLAG).unwrap());
    }
}

/// Issues 69 and 71 of kms-integrations.
#[test]
fn dotnet_and_mage_read_the_length_with_the_flag_persist_only() {
    let _cluster = Cluster::start();
    let provider = Provider::open();
    for (name, bits) in [("rsa", 2048), ("ec", 256)] {
        let key = provider.key(name).unwrap();
        for flags in [0, NCRYPT_PERSIST_ONLY_FLAG] {
            assert_eq!(key.get("Length", flags), Ok(number(bits)));
            assert_eq!(key.get("PublicKeyLength", flags), Ok(number(bits)));
            assert_eq!(key.get("CLR IsEphemeral", flags), Err(NTE_NOT_FOUND));
        }
    }
}

/// Issue 20 of kms-integrations.
#[test]
fn signtool_with_a_digest_passes_padding_for_ecdsa() {
    let cluster = Cluster::start();
    let key = Provider::open().key("ec").unwrap();
    assert_signs(&cluster, key);
    // Reading this structure would crash the process.
    for flags in [0, BCRYPT_PAD_PKCS1] {
        let signature = key.sign_with(core::ptr::dangling(), flags, SHA256.1).unwrap();
        assert!(verifies(&cluster, &key.public(), SHA256, false, &signature));
    }
}

/// Described in a comment in `object.cc` of kms-integrations.
#[test]
fn signtool_frees_the_provider_before_its_keys() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let key = provider.key("rsa").unwrap();
    provider.free().unwrap();
    assert_signs(&cluster, key);
    assert_eq!(key.get("Name", 0), Ok(text("rsa")));
    key.free().unwrap();
    assert_eq!(provider.key("rsa"), Err(NTE_INVALID_HANDLE));
}

/// Issue 59, whose cause is not known. These are the calls that tie a certificate to a key.
#[test]
fn signtool_finds_the_key_of_a_certificate_from_the_store() {
    let cluster = Cluster::start();
    cluster.hsm("cert csr --key rsa --dns signer.example --out signer.csr");
    let certify = |name: &str, serial: u8| {
        let issuer = format!("-CA ca.crt -CAkey ca.key -set_serial {serial}");
        openssl(&cluster, &format!("x509 -req -in {name}.csr {issuer} -outform DER -out der"))
            .success();
        fs::read(cluster.installation().path("der")).unwrap()
    };
    let certificate = certify("signer", 1);
    let renewed = certify("signer", 2);
    let foreign = certify("client", 3);

    let provider = Provider::open();
    let flags = NCRYPT_MACHINE_KEY_FLAG | NCRYPT_SILENT_FLAG;
    let listed = provider.keys(flags).unwrap();
    let keys = listed.iter().map(|(name, _, spec)| provider.key_with(name, *spec, flags).unwrap());
    let is_certified = |key: &Key| {
        let public = spki(&key.public());
        certificate.windows(public.len()).any(|part| part == public)
    };
    let [key] = keys.filter(is_certified).collect::<Vec<_>>()[..] else { panic!("{listed:?}") };
    assert_eq!(key.get("Unique Name", 0), Ok(text("rsa")));
    assert_eq!(key.get("Key Type", 0), Ok(number(NCRYPT_MACHINE_KEY_FLAG)));
    assert_signs(&cluster, key);

    let property = "SmartCardKeyCertificate";
    assert_eq!(key.get(property, 0), Err(NTE_NOT_FOUND));
    assert_eq!(key.set(property, &foreign, 0), Err(NTE_BAD_PUBLIC_KEY));
    assert_eq!(key.set(property, b"no certificate", 0), Err(NTE_BAD_DATA));
    for stored in [&certificate, &certificate, &renewed] {
        key.set(property, stored, 0).unwrap();
        assert_eq!(provider.key("rsa").unwrap().get(property, 0).as_ref(), Ok(stored));
    }
    let objects =
        || cluster.installation().json("web", "object list")["objects"].as_array().unwrap().len();
    assert_eq!(objects(), 2);
    key.delete().unwrap();
    assert_eq!(objects(), 0);
}

/// Issue 66, which names signtool and .NET's CmsSigner on Windows 11. These are the properties that
/// `CngKey`, `RSACng` and `ECDsaCng` read.
#[test]
fn cms_signer_on_windows_11_reads_the_key_properties() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    assert_eq!(provider.get("Name"), Ok(text(hsm_ksp::PROVIDER_NAME)));
    for (name, group, algorithm, blob, curve) in [
        ("rsa", "RSA", "RSA", "RSAPUBLICBLOB", Err(NTE_NOT_FOUND)),
        ("ec", "ECDSA", "ECDSA_P256", "ECCPUBLICBLOB", Ok(text("nistP256"))),
    ] {
        let key = provider.key_with(name, 0, NCRYPT_SILENT_FLAG).unwrap();
        assert_eq!(key.get("Algorithm Group", 0), Ok(text(group)));
        assert_eq!(key.get("Algorithm Name", 0), Ok(text(algorithm)));
        assert_eq!(key.get("ECCCurveName", 0), curve);
        assert_eq!(key.get("Export Policy", 0), Ok(number(0)));
        assert_eq!(key.get("Key Usage", 0), Ok(number(NCRYPT_ALLOW_SIGNING_FLAG)));
        assert_eq!(key.get("UI Policy", 0), Err(NTE_NOT_FOUND));
        assert_eq!(key.export(blob), Ok(key.public()));
        key.set("Use Context", &text("signing"), NCRYPT_PERSIST_FLAG).unwrap();
        assert_eq!(key.get("Use Context", 0), Ok(text("signing")));
        assert_signs(&cluster, key);
    }
}

/// Issue 71310 of dotnet/runtime.
#[test]
fn dotnet_ephemeral_key_is_deleted_with_its_handle() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let key = provider.create("ECDSA", None, 0).unwrap();
    key.set("CLR IsEphemeral", &[1], NCRYPT_PERSIST_ONLY_FLAG).unwrap();
    key.set("ECCCurveName", &text("nistP384"), 0).unwrap();
    key.finalize().unwrap();
    assert_eq!(key.get("CLR IsEphemeral", NCRYPT_PERSIST_ONLY_FLAG), Ok(vec![1]));
    assert_eq!(key.get("Algorithm Name", 0), Ok(text("ECDSA_P384")));
    assert_eq!(key.get("Name", 0), Err(NTE_NOT_FOUND));
    assert_signs(&cluster, key);
    assert_eq!((provider.keys(0).unwrap().len(), provider.key("")), (2, Err(NTE_BAD_KEYSET)));
    key.free().unwrap();
    cluster.await_deletion();
}

#[test]
fn certreq_gets_a_non_exportable_signing_key_regardless_of_its_template() {
    let cluster = Cluster::start();
    let name = "te-WebServer-0c7f6f0e-6a0b-4c59-9c1e-3f5d2b7a8e41";
    let key = Provider::open().create("RSA", Some(name), NCRYPT_MACHINE_KEY_FLAG).unwrap();
    for (property, value) in [
        ("Length", number(2048)),
        ("Key Usage", number(NCRYPT_ALLOW_DECRYPT_FLAG)),
        ("Export Policy", number(NCRYPT_ALLOW_EXPORT_FLAG)),
        ("UI Policy", [1, 0, 0, 0, 0].map(number).concat()),
    ] {
        key.set(property, &value, NCRYPT_PERSIST_FLAG).unwrap();
    }
    assert_signs(&cluster, key.finalize().unwrap());
    assert_eq!(key.get("Key Usage", 0), Ok(number(NCRYPT_ALLOW_SIGNING_FLAG)));
    assert_eq!(key.get("Export Policy", 0), Ok(number(0)));
    assert!(cluster.log().contains("can't be exported through CNG"), "{}", cluster.log());
    let shown = cluster.hsm(&format!("key info {name}"));
    assert!(shown.contains("never-extractable"), "{shown}");
}
