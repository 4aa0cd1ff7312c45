//! Engine crashes, wrong passwords, invalid configuration and invalid arguments.

#![allow(unsafe_code, reason = "calls the C function table")]

use core::ptr::{null, null_mut};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering};

use hsm_e2e::{Token, write_private};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use windows_sys::Win32::Foundation::{
    NTE_DEVICE_NOT_READY, NTE_FAIL, NTE_INCORRECT_PASSWORD, NTE_INVALID_HANDLE,
    NTE_INVALID_PARAMETER, NTE_NOT_SUPPORTED, NTE_PERM, NTE_PROVIDER_DLL_FAIL,
};
use windows_sys::Win32::Security::Cryptography::{BCRYPT_PAD_PSS, NCRYPT_PERSIST_FLAG};

use crate::caller::{Key, Padding, Provider, call, wide};
use crate::cluster::{BY_FILE, Cluster};
use crate::openssl::SHA256;
use crate::programs::assert_signs;

#[test]
fn threads_sharing_a_handle_keep_signing_while_engines_are_killed() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let key = provider.key("ec").unwrap();
    let is_done = AtomicBool::new(false);
    let draft = provider.create("ECDSA_P256", Some("new"), 0).unwrap();
    let sign = || {
        let mut count = 0;
        while count < 1_000_000 && (count < 50 || !is_done.load(Ordering::Relaxed)) {
            let signature = key.sign(Padding::None, SHA256.1).unwrap();
            key.verify(Padding::None, SHA256.1, &signature).unwrap();
            count += 1;
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(sign);
        }
        for replica in [0, 1, 0] {
            cluster.restart(replica);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    cluster.installation().kill(1);
    assert_signs(&cluster, draft.finalize().unwrap());
}

#[test]
fn a_handle_survives_an_outage() {
    let mut cluster = Cluster::start();
    cluster.configure(&format!("{BY_FILE}timeout = '2s'"));
    let key = Provider::open().key("rsa").unwrap();
    let padding = Padding::Pkcs1(Some(SHA256.0));
    let signature = key.sign(padding, SHA256.1).unwrap();
    assert_eq!(Provider::open().keys(0).unwrap().len(), 2);
    cluster.stop_engines();
    assert_eq!(Provider::open().key("unknown"), Err(NTE_DEVICE_NOT_READY));
    assert_eq!(key.sign(padding, SHA256.1), Err(NTE_DEVICE_NOT_READY));
    assert!(cluster.log().contains("SignHash: ") && cluster.log().contains("(0x80090030)"));
    assert_eq!(key.verify(padding, SHA256.1, &signature), Ok(()));
    cluster.start_engines();
    assert_eq!(key.sign(padding, SHA256.1), Ok(signature));
}

#[test]
fn a_wrong_password_is_sent_once_and_a_corrected_one_needs_no_restart() {
    let cluster = Cluster::start();
    let file = cluster.installation().path("password");
    write_private(&file, "not the password of web");
    cluster.configure("user = 'web'\npassword-file = 'password'");
    let provider = Provider::open();
    // Six failed logins would lock the user.
    for _ in 0..10 {
        assert_eq!(provider.key("ec"), Err(NTE_INCORRECT_PASSWORD));
    }
    assert!(cluster.log().contains("user web, password in") && !cluster.log().contains("not the"));
    // The format that Windows PowerShell's Out-File writes.
    let saved = format!("\u{feff}{}\r\n", Token::PIN);
    fs::write(&file, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    assert_signs(&cluster, provider.key("ec").unwrap());
}

#[test]
fn credential_overrides_the_file_and_open_keys_survive_a_password_change() {
    let cluster = Cluster::start();
    let store = |password: &str| {
        let stored: Vec<_> = password.encode_utf16().flat_map(u16::to_le_bytes).collect();
        hsm_ksp::use_credential(Some(("web", &stored)));
    };
    store("not the password of web");
    let provider = Provider::open();
    for _ in 0..10 {
        assert_eq!(provider.key("ec"), Err(NTE_INCORRECT_PASSWORD));
    }
    store(Token::PIN);
    let key = provider.key("ec").unwrap();
    assert_signs(&cluster, key);

    let password = "ein neues Paßwort für web";
    store(password);
    write_private(&cluster.installation().path("new"), password);
    cluster
        .installation()
        .as_user("alice", "user change-password web --new-password-file new")
        .success();
    // The restarts guarantee that both engines have ended the old session.
    for replica in [0, 1] {
        cluster.restart(replica);
    }
    assert_signs(&cluster, key);
}

#[test]
fn an_impersonating_thread_cannot_use_the_login_of_the_process() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let key = provider.key("ec").unwrap();
    // The other account can reach the directory, and write the log.
    write_private(&cluster.installation().path("ksp.log"), "");
    for (name, mode) in [("", 0o711), ("ksp.log", 0o666)] {
        fs::set_permissions(cluster.installation().path(name), fs::Permissions::from_mode(mode))
            .unwrap();
    }
    let attempts = || {
        if rustix::process::geteuid().is_root() {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
        } else {
            fs::set_permissions(
                cluster.installation().path("web"),
                fs::Permissions::from_mode(0o000),
            )
            .unwrap();
        }
        [
            provider.key("ec").map(drop),
            provider.keys(0).map(drop),
            provider.create("RSA", Some("ec"), 0).map(drop),
            provider.create("ECDSA", None, 0).and_then(Key::finalize).map(drop),
        ]
    };
    assert_eq!(
        std::thread::scope(|scope| scope.spawn(attempts).join().unwrap()),
        [Err(NTE_PERM); 4]
    );
    assert!(cluster.log().contains("the calling account can't read"), "{}", cluster.log());
    assert_signs(&cluster, key);
}

#[test]
fn invalid_settings_are_logged_and_reloaded() {
    let cluster = Cluster::start();
    cluster.configure("");
    let provider = Provider::open();
    assert_eq!(provider.keys(0), Err(NTE_PROVIDER_DLL_FAIL));
    assert!(cluster.log().contains("cmdkey /generic:hsm-ksp"), "{}", cluster.log());

    let log = cluster.installation().path("ksp.log");
    cluster.write_settings(&format!("log = {log:?}\n{BY_FILE}"));
    let set_mode = |name, mode| {
        fs::set_permissions(cluster.installation().path(name), fs::Permissions::from_mode(mode))
            .unwrap();
    };
    for (name, reason) in
        [("ksp.toml", "may change"), ("web", "password file"), ("client.key", "key file")]
    {
        set_mode(name, 0o666);
        assert_eq!(provider.key("ec"), Err(NTE_PROVIDER_DLL_FAIL), "{name}");
        assert!(cluster.log().contains(reason), "{}", cluster.log());
        set_mode(name, 0o600);
    }
    assert_signs(&cluster, provider.key("ec").unwrap());
}

#[test]
fn null_pointers_and_wrong_handles_are_refused() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let Key(p, k) = provider.key("rsa").unwrap();
    let name = wide("rsa");
    let unterminated = [65_u16; 513];
    let invalid_utf16 = [0xd800_u16, 0];
    let mut handle = 0;
    let mut length = 0;
    let mut buffer = [0_u8; 256];
    let mut key = null_mut();
    let handle = &raw mut handle;
    let length = &raw mut length;
    let buffer_ptr = buffer.as_mut_ptr();
    let mut foreign_state = buffer_ptr.cast();
    for (index, outcome) in [
        call!(OpenProvider(null_mut(), null(), 0)),
        call!(OpenKey(p, null_mut(), name.as_ptr(), 0, 0)),
        call!(OpenKey(p, handle, null(), 0, 0)),
        call!(OpenKey(p, handle, unterminated.as_ptr(), 0, 0)),
        call!(OpenKey(p, handle, invalid_utf16.as_ptr(), 0, 0)),
        call!(CreatePersistedKey(p, handle, null(), null(), 0, 0)),
        call!(GetKeyProperty(p, k, name.as_ptr(), buffer_ptr, 256, null_mut(), 0)),
        call!(SetKeyProperty(p, k, name.as_ptr(), null(), 4, 0)),
        call!(SetKeyProperty(p, k, name.as_ptr(), buffer_ptr, u32::MAX, 0)),
        call!(EnumAlgorithms(p, 0, length, null_mut(), 0)),
        call!(EnumKeys(p, null(), &raw mut key, null_mut(), 0)),
        call!(EnumKeys(p, null(), &raw mut key, &raw mut foreign_state, 0)),
        call!(FreeBuffer(buffer_ptr.cast())),
        call!(SignHash(p, k, null(), buffer_ptr, 32, buffer_ptr, 256, length, BCRYPT_PAD_PSS)),
        call!(SignHash(p, k, null(), null(), 32, buffer_ptr, 256, length, 0)),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(outcome, Err(NTE_INVALID_PARAMETER), "{index}");
    }
    for invalid in [0, p, usize::MAX - 1] {
        assert_eq!(Key(p, invalid).sign(Padding::None, SHA256.1), Err(NTE_INVALID_HANDLE));
        assert_eq!(Key(p, invalid).delete(), Err(NTE_INVALID_HANDLE));
    }
    assert_eq!(Provider(k).free(), Err(NTE_INVALID_HANDLE));
    assert_eq!(call!(SecretAgreement(p, k, k, handle, 0)), Err(NTE_NOT_SUPPORTED));
    assert_signs(&cluster, Key(p, k));
}

/// A panic would be returned as `NTE_FAIL`.
#[test]
fn arbitrary_arguments_do_not_panic() {
    let cluster = Cluster::start();
    let provider = Provider::open();
    let keys = ["rsa", "ec"].map(|name| provider.key(name).unwrap());
    let name = "Length|ECCCurveName|Key Usage|Key Type|Export Policy|UI Policy|Use Context|\
                SmartCardKeyCertificate|SHA1|SHA256|SHA512|PUBLICBLOB|\\PC{0,300}";
    let length = prop_oneof![Just(4), Just(32), Just(64), Just(256), 0..600_usize];
    let bytes = length.prop_flat_map(|length| prop::collection::vec(any::<u8>(), length));
    let config = Config { cases: 200, failure_persistence: None, ..Config::default() };
    let cases = (name, bytes, 0..2_usize, any::<u32>());
    let result = TestRunner::new(config).run(&cases, |(name, bytes, index, number)| {
        let key = keys[index];
        let draft = provider.create(["RSA", "ECDSA"][index], None, 0).unwrap();
        let paddings =
            [Padding::Pkcs1(Some(&name)), Padding::Pss(&name, number), Padding::Pkcs1(None)];
        let padding = paddings[number as usize % 3];
        for outcome in [
            provider.key(&name).map(drop),
            provider.set(&name, &bytes),
            draft.set(&name, &bytes, number | NCRYPT_PERSIST_FLAG),
            draft.get(&name, number).map(drop),
            key.set(&name, &bytes, number),
            key.export(&name).map(drop),
            key.sign(padding, &bytes).map(drop),
            key.verify(padding, SHA256.1, &bytes),
            key.verify(padding, &bytes, &[1; 64]),
            draft.free(),
        ] {
            prop_assert_ne!(outcome, Err(NTE_FAIL), "{}", cluster.log());
        }
        Ok(())
    });
    result.unwrap();
    assert_signs(&cluster, keys[0]);
}
