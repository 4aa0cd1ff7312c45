//! Uses of keys. The engine records each with the caller and the parameters of the call.

use keycore_wire::{
    Attribute, CipherMechanism, Ciphertext, DataKey, Decrypt, DecryptInContext, Encrypt,
    EncryptInContext, FindKey, GenerateDataKey, KeyId, KeySelector, Operation, ReEncrypt, Secret,
    SignData, SignInContext, Signer, VerifyData, VerifyInContext,
};

use super::Call;
use crate::error::{Error, Except, Kind, Result};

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
        let opened = self.use_key(&DecryptInContext { context, request }).await;
        Ok(opened.map_err(Error::final_if_unsuitable)?.bytes)
    }

    /// The plaintext stays in the engine.
    pub(crate) async fn re_encrypt(
        &self,
        from: Decrypt<'_>,
        to: KeyId,
        mechanism: CipherMechanism<'_>,
    ) -> Result<Ciphertext> {
        let parameters = self.parameters();
        let (context, source) = (self.context(&parameters), KeySelector::Id(from.key));
        match self.use_key(&ReEncrypt { context, from, to, mechanism }).await {
            // Either key can be the unsuitable one.
            Err(error) if error.kind == Kind::WrongUsage => {
                let usages = self.cluster.ask(&FindKey { key: source }).await?.attributes;
                Err(if usages.has(Attribute::Decrypt) {
                    error
                } else {
                    error.final_if_unsuitable()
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

    /// Whether the signature could have come of `signed`.
    pub(crate) async fn verify(&self, signed: SignData<'_>, signature: &[u8]) -> Result<bool> {
        let SignData { key, mechanism, prehashed, data } = signed;
        let request =
            VerifyData { signer: Signer::Key(key), mechanism, prehashed, data, signature };
        let parameters = self.parameters();
        let context = self.context(&parameters);
        let verified = self.use_key(&VerifyInContext { context, request }).await;
        Ok(verified.map_err(Error::final_if_unsuitable).except(Kind::WrongSignature)?.is_some())
    }

    async fn use_key<T: Operation>(&self, operation: &T) -> Result<T::Reply> {
        let reply = self.cluster.ask(operation).await;
        // Engines leave out refusals when there are many, so the gateway records those itself.
        self.is_recorded.set(reply.is_ok());
        reply
    }
}
