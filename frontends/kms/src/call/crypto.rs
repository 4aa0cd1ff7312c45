//! Cryptographic operations. The engine audits each with the call's principal and parameters.

use keycore_wire::{
    Attribute, CipherMechanism, Ciphertext, DataKey, Decrypt, DecryptInContext, Encrypt,
    EncryptInContext, FindKey, GenerateDataKey, KeyId, KeySelector, Operation, ReEncrypt, Secret,
    SignData, SignInContext, Signer, VerifyData, VerifyInContext,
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

    /// Re-encrypts inside the engine, so the gateway never sees the plaintext.
    pub(crate) async fn re_encrypt(
        &self,
        from: Decrypt<'_>,
        to: KeyId,
        mechanism: CipherMechanism<'_>,
    ) -> Result<Ciphertext> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let source = KeySelector::Id(from.key);
        match self.use_key(&ReEncrypt { context, from, to, mechanism }).await {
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

    pub(crate) async fn sign(&self, request: SignData<'_>) -> Result<Vec<u8>> {
        let parameters = self.parameters();
        let context = self.context(&parameters);
        Ok(self.use_key(&SignInContext { context, request }).await?.bytes)
    }

    /// Returns whether `signature` is valid for `signed`.
    pub(crate) async fn verify(&self, signed: SignData<'_>, signature: &[u8]) -> Result<bool> {
        let SignData { key, mechanism, prehashed, data } = signed;
        let request =
            VerifyData { signer: Signer::Key(key), mechanism, prehashed, data, signature };
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let verified = self.use_key(&VerifyInContext { context, request }).await;
        Ok(verified
            .map_err(Error::no_retry_if_key_lacks_usage)
            .none_if(Kind::WrongSignature)?
            .is_some())
    }

    async fn use_key<T: Operation>(&self, operation: &T) -> Result<T::Reply> {
        let reply = self.cluster.send(operation).await;
        // The engines throttle audit records of refusals, so the gateway audits those itself.
        self.is_audited.set(reply.is_ok());
        reply
    }
}
