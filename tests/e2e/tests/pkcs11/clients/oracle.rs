//! Replays the PKCS#11 calls of Oracle Database's table encryption. Oracle itself can't be
//! installed here.

use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::types::AuthPin;
use hsm_e2e::Token;

/// A label in the format of Oracle's master keys.
const LABEL: &[u8] = b"ORACLE.TDE.HSM.MK.0699468E1DC88E4F27BF426176B94D4907";

const IV: [u8; 16] = [0; 16];

fn master_key(session: &Session) -> ObjectHandle {
    let template = [Attribute::Class(ObjectClass::SECRET_KEY), Attribute::Label(LABEL.to_vec())];
    let found = session.find_objects(&template).unwrap();
    assert_eq!(found.len(), 1);
    found[0]
}

#[test]
fn a_table_key_is_encrypted_and_read_again_after_the_engines_were_restarted() {
    let token = Token::start();
    let library = token.open();
    let read_write = library.session();
    let read_only = {
        let session = library.open_ro_session(library.slot()).unwrap();
        // Login state belongs to the token, so a second login is refused.
        let again = session.login(UserType::User, Some(&AuthPin::new(Token::PIN.into())));
        assert!(again.is_err());
        session
    };
    read_write
        .generate_key(
            &Mechanism::AesKeyGen,
            &[
                Attribute::Token(true),
                Attribute::Private(true),
                Attribute::Sensitive(true),
                Attribute::Extractable(false),
                Attribute::ValueLen(32.into()),
                Attribute::Encrypt(true),
                Attribute::Decrypt(true),
                Attribute::Label(LABEL.to_vec()),
            ],
        )
        .unwrap();
    let table_key = [7; 32];
    for mechanism in [Mechanism::AesCbc(IV), Mechanism::AesCbcPad(IV)] {
        let encrypted =
            read_write.encrypt(&mechanism, master_key(&read_write), &table_key).unwrap();
        assert_ne!(encrypted[..32], table_key);
        assert_eq!(
            read_only.decrypt(&mechanism, master_key(&read_only), &encrypted).unwrap(),
            table_key
        );
        // The sessions stay open across the restarts.
        token.restart(0);
        token.restart(1);
        assert_eq!(
            read_only.decrypt(&mechanism, master_key(&read_only), &encrypted).unwrap(),
            table_key
        );
    }
}
