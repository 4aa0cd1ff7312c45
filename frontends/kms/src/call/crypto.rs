//! Cryptographic operations. The engine audits each with the call's principal and parameters.

use keycore_wire::{
    Attribute, CipherMechanism, Ciphertext, DataKey, Decapsulate, Decrypt, DecryptInContext,
    DecryptWithSubkey, Encapsulate, Encapsulation, Encrypt, EncryptInContext, FindKey,
    GenerateDataKey, KemRecipient, KeyId, KeySelector, MAX_RANDOM, Operation, Random, ReEncrypt,
    ReEncryptFromSubkey, Secret, SignAlgorithm, SignData, SignExtended, SignInContext, Signer,
    VerifyData, VerifyExtended, VerifyInContext,
};

use super::Call;
use crate::error::{Error, Kind, Result, ResultExt};

impl Call<'_> {
    pub(crate) async fn encrypt(
        &self,
        key: KeyId,
        mechanism: CipherMechanism<'_>,
        data: &[u8],
    ) -> Result<Ciphertext> {
        let request = Encrypt { key, mechanism, iv: &[], data };
        self.use_key(&EncryptInContext { context: self.context(&self.parameters()), request }).await
    }

    pub(crate) async fn decrypt(&self, request: Decrypt<'_>) -> Result<Secret> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let decrypted = self.use_key(&DecryptInContext { context, request }).await;
        Ok(decrypted.map_err(Error::no_retry_if_key_lacks_usage)?.bytes)
    }

    /// Decrypts under the subkey that Vault derives from `info`.
    pub(crate) async fn decrypt_with_subkey(
        &self,
        request: Decrypt<'_>,
        info: &[u8],
    ) -> Result<Secret> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let decrypted = self.use_key(&DecryptWithSubkey { context, request, info }).await;
        Ok(decrypted.map_err(Error::no_retry_if_key_lacks_usage)?.bytes)
    }

    /// Re-encrypts inside the engine, so the gateway never sees the plaintext. With `subkey_info`,
    /// it decrypts as [`Self::decrypt_with_subkey`] does.
    pub(crate) async fn re_encrypt(
        &self,
        from: Decrypt<'_>,
        subkey_info: Option<&[u8]>,
        to: KeyId,
        mechanism: CipherMechanism<'_>,
    ) -> Result<Ciphertext> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let source = KeySelector::Id(from.key);
        let request = ReEncrypt { context, from, to, mechanism };
        let encrypted = match subkey_info {
            Some(info) => self.use_key(&ReEncryptFromSubkey { request, info }).await,
            None => self.use_key(&request).await,
        };
        match encrypted {
            // Either the source or the destination key may lack its usage.
            Err(error) if error.kind == Kind::WrongUsage => {
                let usages = self.cluster.send(&FindKey { key: source }).await?.attributes;
                Err(if usages.has(Attribute::Decrypt) {
                    error
                } else {
                    error.no_retry_if_key_lacks_usage()
                })
            }
            other => other,
        }
    }

    pub(crate) async fn data_key(
        &self,
        key: KeyId,
        aad: &[u8],
        length: u16,
        with_plaintext: bool,
    ) -> Result<DataKey> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        self.use_key(&GenerateDataKey { context, key, aad, length, with_plaintext }).await
    }

    pub(crate) async fn encapsulate(&self, key: KeyId) -> Result<Encapsulation> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        self.use_key(&Encapsulate { context, recipient: KemRecipient::Key(key) }).await
    }

    pub(crate) async fn decapsulate(&self, key: KeyId, ciphertext: &[u8]) -> Result<Secret> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let decapsulated = self.use_key(&Decapsulate { context, key, ciphertext }).await;
        Ok(decapsulated.map_err(Error::no_retry_if_key_lacks_usage)?.bytes)
    }

    /// Returns random bytes from the engines.
    pub(crate) async fn random(&self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let length = (length - bytes.len()).min(MAX_RANDOM.into()) as u16;
            bytes.extend(&self.cluster.send(&Random { length }).await?.bytes);
        }
        Ok(bytes)
    }

    async fn sign(&self, request: SignData<'_>) -> Result<Vec<u8>> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        Ok(self.use_key(&SignInContext { context, request }).await?.bytes)
    }

    /// Returns whether `signature` is valid for `signed`.
    async fn verify(&self, signed: SignData<'_>, signature: &[u8]) -> Result<bool> {
        let SignData { key, mechanism, prehashed, data } = signed;
        let request =
            VerifyData { signer: Signer::Key(key), mechanism, prehashed, data, signature };
        let parameters = self.parameters();
        let context = self.context(&parameters);
        is_valid(self.use_key(&VerifyInContext { context, request }).await)
    }

    /// Signs with any algorithm. The audit log shows `SignInContext` for the basic ones.
    pub(crate) async fn sign_with(&self, input: SignInput<'_>) -> Result<Vec<u8>> {
        let SignInput { key, algorithm, prehashed, data } = input;
        if let Some(mechanism) = algorithm.basic() {
            return self.sign(SignData { key, mechanism, prehashed, data }).await;
        }
        let parameters = self.parameters();
        let context = self.context(&parameters);
        Ok(self.use_key(&SignExtended { context, key, algorithm, prehashed, data }).await?.bytes)
    }

    /// Verifies what [`Self::sign_with`] creates. If the algorithm is PSS with SHA-256 to SHA-512
    /// and a salt as long as the hash, a salt of any length is valid.
    pub(crate) async fn verify_with(&self, input: SignInput<'_>, signature: &[u8]) -> Result<bool> {
        let SignInput { key, algorithm, prehashed, data } = input;
        if let Some(mechanism) = algorithm.basic() {
            return self.verify(SignData { key, mechanism, prehashed, data }, signature).await;
        }
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let signer = Signer::Key(key);
        let request = VerifyExtended { context, signer, algorithm, prehashed, data, signature };
        is_valid(self.use_key(&request).await)
    }

    async fn use_key<T: Operation>(&self, operation: &T) -> Result<T::Reply> {
        let reply = self.cluster.send(operation).await;
        // The engines throttle audit records of refusals, so the gateway audits those itself.
        self.is_audited.set(reply.is_ok());
        reply
    }
}

/// Like [`SignData`], with a [`SignAlgorithm`].
#[derive(Clone, Copy)]
pub(crate) struct SignInput<'a> {
    pub(crate) key: KeyId,
    pub(crate) algorithm: SignAlgorithm,
    pub(crate) prehashed: bool,
    pub(crate) data: &'a [u8],
}

fn is_valid<T>(verified: Result<T>) -> Result<bool> {
    let verified = verified.map_err(Error::no_retry_if_key_lacks_usage);
    Ok(verified.none_if(Kind::WrongSignature)?.is_some())
}
