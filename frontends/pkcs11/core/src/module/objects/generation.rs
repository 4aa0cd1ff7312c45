//! `C_GenerateKey` and `C_GenerateKeyPair`.

use cryptoki_sys::{
    CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKA_KEY_TYPE, CKK_AES, CKK_EC, CKK_EC_EDWARDS,
    CKK_GENERIC_SECRET, CKK_ML_DSA, CKK_ML_KEM, CKK_RSA, CKM_AES_KEY_GEN,
    CKM_EC_EDWARDS_KEY_PAIR_GEN, CKM_EC_KEY_PAIR_GEN, CKM_EDDSA, CKM_GENERIC_SECRET_KEY_GEN,
    CKM_ML_DSA_KEY_PAIR_GEN, CKM_ML_KEM_KEY_PAIR_GEN, CKM_RSA_PKCS_KEY_PAIR_GEN,
    CKM_RSA_X9_31_KEY_PAIR_GEN, CKO_SECRET_KEY, CKR_MECHANISM_INVALID,
};
use keycore_wire::{GenerateKey, KeySource};

use crate::fault::{Fault, Result};
use crate::mechanism::table::{self, invalid_parameter};
use crate::mechanism::{Mechanism, Parameter};
use crate::module::Module;
use crate::objects::algorithm;
use crate::objects::key_request::KeyRequest;
use crate::objects::private_key::is_generic;
use crate::objects::rules::Call;
use crate::template::Template;

impl Module {
    /// `C_GenerateKey`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_TEMPLATE_INCONSISTENT`.
    pub fn generate_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let key_type = match mechanism.kind {
            CKM_AES_KEY_GEN => CKK_AES,
            CKM_GENERIC_SECRET_KEY_GEN => {
                let requested = template.number(CKA_KEY_TYPE)?;
                requested.filter(|requested| is_generic(*requested)).unwrap_or(CKK_GENERIC_SECRET)
            }
            _ => return Err(not_a_generator(mechanism)),
        };
        check_no_parameter(mechanism)?;
        let request = KeyRequest::new(Call::Generate, CKO_SECRET_KEY, key_type, template)?;
        let algorithm = algorithm::from_template(key_type, template)?;
        let key = self.create_key(session, &request, |idempotency_key, template| {
            Ok(KeySource::Generate(GenerateKey { idempotency_key, algorithm, template }))
        })?;
        self.add_key(session, key)
    }

    /// `C_GenerateKeyPair`. Returns the handles of the public key and the private key.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_TEMPLATE_INCONSISTENT`.
    pub fn generate_key_pair(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        public: &Template,
        private: &Template,
    ) -> Result<(CK_OBJECT_HANDLE, CK_OBJECT_HANDLE)> {
        let key_type = match mechanism.kind {
            CKM_RSA_PKCS_KEY_PAIR_GEN | CKM_RSA_X9_31_KEY_PAIR_GEN => CKK_RSA,
            CKM_EC_KEY_PAIR_GEN => CKK_EC,
            // GnuTLS passes the signature mechanism to generate a key.
            CKM_EC_EDWARDS_KEY_PAIR_GEN | CKM_EDDSA => CKK_EC_EDWARDS,
            CKM_ML_DSA_KEY_PAIR_GEN => CKK_ML_DSA,
            CKM_ML_KEM_KEY_PAIR_GEN => CKK_ML_KEM,
            _ => return Err(not_a_generator(mechanism)),
        };
        check_no_parameter(mechanism)?;
        let request = KeyRequest::for_pair(key_type, public, private)?;
        let algorithm = algorithm::from_template(key_type, public)?;
        let key = self.create_key(session, &request, |idempotency_key, template| {
            Ok(KeySource::Generate(GenerateKey { idempotency_key, algorithm, template }))
        })?;
        let public = self.add_public_key(session, &request, &key)?;
        Ok((public, self.add_key(session, key)?))
    }
}

fn check_no_parameter(mechanism: &Mechanism) -> Result<()> {
    match mechanism.parameter {
        Parameter::None => Ok(()),
        _ => Err(invalid_parameter("key generation has no parameter")),
    }
}

fn not_a_generator(mechanism: &Mechanism) -> Fault {
    let reason = format!("{} can't generate this type of key", table::name(mechanism.kind));
    Fault::new(CKR_MECHANISM_INVALID, reason)
}
